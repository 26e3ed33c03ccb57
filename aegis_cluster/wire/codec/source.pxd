# The C types of source.py. A name that is declared `cdef` here cannot be reached from Python.

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

cimport aegis_cluster.wire.codec.machine as machine

ctypedef Py_ssize_t Size
ctypedef const uint8_t* Data
ctypedef uint32_t (*KeyHash)(Data, Size, Size) noexcept

cdef Size _BATCH_HEADER_BYTES, _ROW_EXTRA_BYTES, _HEADERS_MAX, _DEPTH_MAX
cdef int64_t _TIMESTAMP_MAX, _INT64_MAX
cdef uint32_t _MASK32
cdef uint64_t _MASK64
cdef frozenset _RESERVED_HEADERS
cdef bytes _RESERVED_PREFIX, _TYPES_HEADER
cdef dict _SHAPE_HEADERS, _FROM_TEXT
cdef list _JSON_HEADERS, _TEXT_HEADERS
cdef str _KEY_HEADER
cdef object _ENCODED, _DECIMAL, _UUID, _UTC, _DATETIME, _DATE, _TIME, _TIMEDELTA, _write_json

cdef inline bytes _as_bytes(buffer)

# ---- keys

cdef uint32_t _MURMUR_SEED, _MURMUR_FACTOR, _FNV_SEED, _FNV_FACTOR
cdef bytearray _CRC_TABLE
cdef int64_t* _CRC_STEPS

@cython.locals(word=uint32_t, byte=uint32_t, index=Size)
cdef inline uint32_t _little_endian(Data data, Size start, Size size) noexcept

@cython.locals(state=uint32_t, word=uint32_t, end=Size)
cdef uint32_t _murmur2(Data data, Size start, Size size) noexcept

cdef uint32_t _positive_murmur2(Data data, Size start, Size size) noexcept

@cython.locals(state=uint32_t, at=Size)
cdef uint32_t _fnv1a(Data data, Size start, Size size) noexcept

@cython.locals(state=uint32_t, at=Size, end=Size)
cdef uint32_t _crc32(Data data, Size start, Size size) noexcept

cdef KeyHash _hash_of(str partitioner) except NULL

@cython.locals(content=bytes, size=Size)
cpdef murmur2(key)

@cython.locals(content=bytes, size=Size)
cpdef fnv1a(key)

@cython.locals(content=bytes)
cpdef list partitions_for(keys, int64_t partitions, keyless)

@cython.locals(groups=dict, group=list, index=Size)
cpdef dict grouped(items, list partitions)

# ---- values that certainly come back as they were

cdef Size _PLANNED_DEPTH_MAX, _SHAPED_VALUES_MAX, _ITEM_SHAPES_MAX
cdef str _PLAIN
cdef dict _PLANNED

cpdef bint is_plain_json(value) except -1

cdef inline Size _containers_left(value, Size left) except -2

@cython.locals(entries=dict, items=list)
cdef Size _left_after_container(value, Size left) except -2

@cython.locals(number=int64_t)
cdef inline bint _is_small(integer) except -1

cdef str _scalar_shape(value)
cdef bint _has_exact_offset(moment) except -1

@cython.locals(kind=object)
cdef str _member_shape(value)

@cython.final
@cython.internal
@cython.freelist(2)
cdef class _ShapeWalk:
    cdef Size _values, _typed

    @cython.locals(typed=Size, parts=list)
    cdef shape(self, value, Size depth, bint is_in_list)

    @cython.locals(typed=Size, parts=list)
    cdef list _of_dict(self, dict entries, Size depth, bint is_in_list)

    @cython.locals(parts=list)
    cdef list _of_list(self, list items, Size depth)

cdef class Rule:
    cdef readonly object kind
    cdef readonly tuple tests
    cdef readonly list parts

    cdef bint _admits(self, value, Size depth) except -1

cdef class ScalarRule(Rule):
    cdef bint _admits(self, value, Size depth) except -1

cdef class ItemsRule(Rule):
    @cython.locals(plan=tuple)
    cdef bint _admits(self, value, Size depth) except -1

cdef class TupleRule(Rule):
    @cython.locals(index=Size)
    cdef bint _admits(self, value, Size depth) except -1

cdef class DictRule(Rule):
    @cython.locals(entries=dict)
    cdef bint _admits(self, value, Size depth) except -1

cdef class FieldsRule(Rule):
    cdef tuple _names
    cdef bint _in_dict, _allows_others

    @cython.locals(held=dict, index=Size)
    cdef bint _admits(self, value, Size depth) except -1

@cython.locals(rule=Rule)
cdef bint _fits(tuple plan, value, Size depth) except -1

@cython.locals(planned=tuple, walk=_ShapeWalk)
cpdef tuple planned_json(value)

cpdef bint are_equal(value, again, attributes_of, Size depth) except -1

# ---- rows

@cython.locals(seconds=double, time_ms=double)
cpdef list seconds_to_ms(list numbers, int64_t least, int64_t most)

@cython.locals(text=str, pairs=object, planned=tuple)
cpdef tuple usual_row(time_ms, value, key, headers)

@cython.locals(text=str)
cdef bint _add_headers(list pairs, dict headers) except -1

@cython.locals(number=int64_t)
cdef inline bint _is_timestamp(time_ms) except -1

@cython.locals(fields=tuple, size=Size)
cpdef Size row_bytes(row) except -1

@cython.locals(content=bytes)
cdef inline Size _length(field) except -1

# `rows` has no type, because Cython's `enumerate` does not check a list for None.
@cython.locals(index=Size)
cpdef list doubtful_rows(rows, Size size_max, bint needs_keys)

cdef class RowQueue:
    cdef public list items
    cdef public Size left, size_max
    cdef public bint needs_keys
    cdef object _time_ms
    cdef int64_t _since_ns

    @cython.locals(size=Size)
    cdef bint _add(self, row) except -1

    @cython.locals(now_ns=int64_t)
    cdef _now_ms(self)

# ---- writing

@cython.final
@cython.internal
cdef class _Output:
    cdef bytearray buffer
    cdef Size size
    cdef int64_t expected

    @cython.locals(start=Size, capacity=int64_t)
    cdef inline Size reserve(self, Size more) except -1

    @cython.locals(at=Size)
    cdef inline int add_varint(self, int64_t number) except -1

    @cython.locals(at=Size)
    cdef inline int add_field(self, bytes field) except -1

    cdef bytearray finish(self)

@cython.locals(magnitude=uint64_t)
cdef inline uint64_t _zigzag(int64_t number) noexcept

@cython.locals(rest=uint64_t, size=Size)
cdef inline Size _varint_bytes(int64_t number) noexcept

cdef inline Size _field_bytes(bytes field) noexcept

@cython.locals(rest=uint64_t)
cdef inline Size _put_varint(uint8_t* target, Size at, int64_t number) noexcept

@cython.locals(size=Size)
cdef inline Size _put_field(uint8_t* target, Size at, bytes field) noexcept

ctypedef uint8_t* Target

@cython.final
cdef class RecordWriter:
    cdef _Output _output, _headers
    cdef readonly Size count
    cdef readonly int64_t first_timestamp, max_timestamp

    @cython.locals(buffered=int64_t, row=tuple, size=Size, packed=object)
    cpdef tuple fill(
        self, list rows, Size start, int64_t size_max, Size count_max, int64_t buffered_max
    )

    @cython.locals(count=Size, name=str)
    cdef int _pack_headers(self, headers) except -1

    @cython.locals(
        output=_Output, headers=_Output, first=int64_t, delay=int64_t, length=Size, size=Size,
        at=Size, target=Target,
    )
    cdef inline bint _write(
        self, int64_t offset, int64_t time_ms, bytes key, bytes value, int64_t size_max
    ) except -1

# ---- reading

cdef int _ANY_BITS
cdef Size _RECORD_BYTES_MIN

@cython.final
@cython.internal
@cython.no_gc_clear
cdef class _Parser:
    cdef object _view
    cdef Data data
    cdef Size _at, _end, _count, count_max, index
    cdef bint _is_strict, _has_append_time, _has_gaps
    cdef int _int_bits, _long_bits
    cdef int64_t _first_timestamp, _max_timestamp, _base_offset, _last_offset_delta
    cdef int64_t delay, offset_delta, header_count
    cdef Size length, key_at, key_size, value_at, value_size
    cdef Size _headers_at, _name_at, name_size, _field_at, content_size

    @cython.locals(left=Size, ahead=Size)
    cdef bint advance(self) except -1

    @cython.locals(previous_delta=int64_t, length=int64_t, start=Size, _=int64_t)
    cdef inline int _parse(self) except -1

    cdef _fault(self, str reason)

    @cython.locals(data=Data, at=Size, zigzag=uint64_t, magnitude=int64_t)
    cdef inline int64_t _varint(self, int bits) except? -123456789

    @cython.locals(zigzag=uint64_t, shift=int, byte=uint64_t)
    cdef uint64_t _long_zigzag(self, int bits) except? 1

    @cython.locals(size=int64_t)
    cdef inline Size _field(self) except -3

    @cython.locals(delta=int64_t)
    cdef inline int64_t offset(self) noexcept

    cdef inline int64_t timestamp(self) noexcept
    cdef inline Size rewind_headers(self) noexcept
    cdef inline int next_header(self) except -1
    cdef inline bint name_begins_with(self, bytes prefix) except -1
    cdef bytes content(self)
    cdef bytes packed_headers(self)

    @cython.locals(size=Size)
    cdef inline bint has_headers(self, bytes packed) except -1

    @cython.locals(name_end=Size, _=Size)
    cdef list headers(self)

cdef inline bytes _field_bytes_at(Data data, Size at, Size size)

@cython.locals(bits=uint8_t, at=Size)
cdef inline bint _is_utf8(Data data, Size start, Size size) except -1

cdef inline _text_or_bytes(Data data, Size at, Size size)

ctypedef int64_t* Numbers

@cython.final
@cython.internal
@cython.no_gc_clear
cdef class _PackedFields:
    cdef _Parser _parser
    cdef bytearray _buffer
    cdef Numbers _spans
    cdef Size count

    @cython.locals(parser=_Parser, spans=Numbers, at=Size)
    cdef inline int add_present(self) except -1

    @cython.locals(spans=Numbers)
    cdef inline bytes key(self, Size index)

    @cython.locals(size=Size)
    cdef inline text_key(self, Size index)

    @cython.locals(spans=Numbers, data=Data, ahead=Size)
    cdef inline bytes value(self, Size index)

    @cython.locals(index=Size)
    cpdef tuple unpack(self)

@cython.locals(
    parser=_Parser, fields=_PackedFields, known=dict, packed=bytes, last_ms=int64_t, time_ms=object
)
cpdef read_columns(header, body)

@cython.locals(
    parser=_Parser, least_delay=int64_t, most_delay=int64_t, largest=Size, lacks_keys=bint,
    has_reserved=bint, is_usual=bint, misplaced=Size, hashed=KeyHash, partitions=uint32_t,
    partition=uint32_t, _=Size,
)
cpdef validate(header, body, place=*)

# ---- Arrow

@cython.final
@cython.internal
cdef class _BinaryColumn:
    cdef bytearray _validity, _ends
    cdef _Output _output
    cdef Size _count

    @cython.locals(output=_Output, at=Size)
    cdef inline int add(self, Data data, Size start, Size size) except -1

    cdef list finish(self)

@cython.locals(
    parser=_Parser, count=Size, size=Size, offset_buffer=bytearray, time_buffer=bytearray,
    offsets=Numbers, times=Numbers, keys=_BinaryColumn, values=_BinaryColumn, packed=bytes,
    index=Size,
)
cpdef read_arrow(list batches)

@cython.locals(_=Size, is_long_enough=bint)
cdef int _note_types(_Parser parser, dict types) except -1

# ---- messages

cdef bint _is_shallow(bytes text) except -1

@cython.locals(by_name=dict, entries=dict, items=list, index=Size)
cpdef restored(value, types)

@cython.final
cdef class JsonReader:
    cdef object _read, _types

    cdef inline decode(self, bytes text)

@cython.final
@cython.internal
cdef class _Decoding:
    cdef object _decoders, _read, headers
    cdef list _ours
    cdef dict _readers
    cdef bint has_text_key

    @cython.locals(ours=list, known=tuple)
    cdef int take_headers(self, headers) except -1

    cdef key(self, bytes key)

    @cython.locals(reader=JsonReader)
    cdef inline payload(self, value)

@cython.locals(decoding=_Decoding, index=Size)
cpdef list decoded_payloads(values, headers, decoders)

cpdef expose_slot(type kind, str name)

@cython.final
@cython.internal
@cython.no_gc_clear
cdef class _Messages:
    cdef type _kind
    cdef Size _key_slot, _payload_slot, _headers_slot, _time_slot, _offset_slot, _place_slot
    cdef Size _stored_value_slot, _stored_headers_slot, _index
    cdef object _place
    cdef list _offsets, _times, _keys, _values, _all_headers
    cdef _PackedFields _packed
    cdef _Decoding _decoding

    @cython.locals(index=Size, decoding=_Decoding, packed=_PackedFields, is_text=bint)
    cdef inline _next(self)

cdef class BlockingIterator:
    cdef public object run, portal
    cdef public unsigned long thread
    cdef object _kind
