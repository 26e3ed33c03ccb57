# cython: language_level=3, wraparound=False, auto_pickle=False, binding=False
"""The work on each record and request, compiled. `plain_codec` documents the interface.

The rules it protects:

- Input is read only through a `Cursor`, which checks each step against the end. The fixed fields of
  a frame are read after one check of its size.
- Output is written only into space that `Output.extend` has just returned, or that was measured
  for it.
- It never releases the GIL, and keeps no state outside of its objects.
"""

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_GET_SIZE
from cpython.bytearray cimport PyByteArray_FromStringAndSize
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.float cimport PyFloat_AS_DOUBLE
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.object cimport PyObject
from cpython.pythread cimport PyThread_get_thread_ident
from cpython.ref cimport Py_INCREF
from cpython.type cimport PyType_IsSubtype
from cpython.unicode cimport PyUnicode_AsUTF8AndSize, PyUnicode_DecodeUTF8
from cpython.version cimport PY_VERSION_HEX
from libc.math cimport floor, isfinite
from libc.stdint cimport INT32_MAX, INT64_MAX, INT64_MIN, int32_t, int64_t
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp, memcpy, memset

import time
import zlib
from hashlib import blake2b
from types import MemberDescriptorType

import msgspec

from aegis_cluster import limits
from aegis_cluster.wire import layout, records
from aegis_cluster.wire.crc import crc32c

cdef extern from "Python.h":
    """
    #include <structmember.h>
    #define member_of(slot) ((PyMemberDescrObject *)slot)->d_member
    #define holds_object(slot) (member_of(slot)->type == T_OBJECT_EX)
    #define offset_of(slot) member_of(slot)->offset
    #define set_slot(at, target, value) \\
        Py_XSETREF(*(PyObject **)((char *)target + at), Py_NewRef(value))
    #define new_instance(kind) ((PyTypeObject *)kind)->tp_alloc((PyTypeObject *)kind, 0)
    #define set_send_slot(kind, function) \
        (((PyTypeObject *)kind)->tp_as_async->am_send = (sendfunc)function)
    #ifdef __GNUC__
    #define prefetch(address) __builtin_prefetch(address)
    #else
    #define prefetch(address)
    #endif

    /* A descriptor refers to its definition for as long as the process runs. */
    static PyObject *read_only_slot(
        PyTypeObject *kind, const char *name, Py_ssize_t at, const char *doc
    ) {
        PyMemberDef *member = malloc(sizeof *member);
        if (!member || !(name = strdup(name)))
            return PyErr_NoMemory();
        *member = (PyMemberDef){name, T_OBJECT_EX, at, READONLY, strdup(doc)};
        return PyDescr_NewMember(kind, member);
    }
    """
    void prefetch(const void* address)
    object read_only_slot(type kind, const char* name, Py_ssize_t at, const char* doc)
    bint holds_object(object slot)
    Py_ssize_t offset_of(object slot)
    void set_slot(Py_ssize_t at, object target, object value)
    object new_instance(type kind)
    void set_send_slot(type kind, void* function)
    int PyIter_Send(object iterator, object value, PyObject** result) except -1
    const int PYGEN_RETURN
    int PyByteArray_Resize(object data, Py_ssize_t size) except -1
    const unsigned long SOURCE_CRC  # defined by the build

NAME = "compiled"
BUILT_FROM = SOURCE_CRC

cdef Py_ssize_t BATCH_HEADER_BYTES = layout.BATCH_HEADER_BYTES
cdef Py_ssize_t ROW_EXTRA_BYTES = limits.BUFFERED_RECORD_EXTRA_BYTES
cdef Py_ssize_t HEADERS_MAX = limits.RECORD_HEADERS_MAX
cdef Py_ssize_t DEPTH_MAX = limits.PAYLOAD_DEPTH_MAX
cdef int64_t TIMESTAMP_MAX = records.TIMESTAMP_MAX
cdef object APPEND_TIME_BIT = layout.APPEND_TIME_BIT
cdef object Encoded = records.Encoded
cdef object IS_JSON = records.IS_JSON
cdef object IS_TEXT = records.IS_TEXT
cdef list JSON_HEADERS = [IS_JSON]  # rows share these lists, and nobody changes a row
cdef list TEXT_HEADERS = [IS_TEXT]
cdef frozenset RESERVED_HEADERS = records.RESERVED_HEADERS
cdef bytes RESERVED_PREFIX = records.PAYLOAD_HEADER.encode()
cdef bytes TYPES_HEADER = records.TYPES_HEADER.encode()
cdef object write_json = msgspec.json.Encoder().encode


cdef struct Span:
    const uint8_t* data
    Py_ssize_t size  # negative: null


cdef inline Span span_of(bytes data) noexcept:
    if data is None:
        return Span(NULL, -1)
    return Span(<const uint8_t*>PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data))


cdef inline bytes bytes_of(Span span):
    if span.size < 0:
        return None
    return PyBytes_FromStringAndSize(<const char*>span.data, span.size)


cdef inline bint begins_with(Span span, Span prefix) noexcept:
    return span.size >= prefix.size and memcmp(span.data, prefix.data, prefix.size) == 0


cdef inline bint is_equal(Span first, Span second) noexcept:
    return first.size == second.size and begins_with(first, second)


def new_buffer(Py_ssize_t size):
    if size < 0:
        raise ValueError("negative count")
    return memoryview(PyByteArray_FromStringAndSize(NULL, size))


# ---- keys


cdef uint32_t hash_of(Span key) noexcept:
    cdef uint32_t multiplier = 0x5BD1E995U
    cdef uint32_t state = 0x9747B28CU ^ <uint32_t>key.size
    cdef Py_ssize_t whole = key.size & ~3
    cdef Py_ssize_t at
    cdef uint32_t word
    for at in range(0, whole, 4):
        word = little_endian(key.data + at, 4) * multiplier
        state = (state * multiplier) ^ ((word ^ (word >> 24)) * multiplier)
    if key.size > whole:
        state = (state ^ little_endian(key.data + whole, key.size - whole)) * multiplier
    state = (state ^ (state >> 13)) * multiplier
    return state ^ (state >> 15)


cdef inline uint32_t little_endian(const uint8_t* data, Py_ssize_t size) noexcept:
    cdef uint32_t word = 0
    cdef Py_ssize_t at
    for at in range(size):
        word |= <uint32_t>data[at] << (8 * at)
    return word


def murmur2(data not None):
    return hash_of(span_of(as_bytes(data)))


cdef uint32_t positive_murmur2_of(Span key) noexcept:
    return hash_of(key) & 0x7FFFFFFFU


cdef uint32_t fnv1a_of(Span key) noexcept:
    cdef uint32_t state = 0x811C9DC5U
    cdef Py_ssize_t at
    for at in range(key.size):
        state = (state ^ key.data[at]) * 0x01000193U
    return ~state + 1U if state >> 31 else state


def fnv1a(data not None):
    return fnv1a_of(span_of(as_bytes(data)))


# What a byte adds to the state, if 0 to 3 more bytes follow it.
cdef uint32_t[4][256] CRC_STEPS
CRC_STEPS = [
    [zlib.crc32(bytes([byte]) + bytes(more), 0xFFFFFFFF) ^ 0xFFFFFFFF for byte in range(256)]
    for more in range(4)
]


cdef uint32_t crc32_of(Span key) noexcept:
    cdef uint32_t state = 0xFFFFFFFFU
    cdef Py_ssize_t whole = key.size & ~3
    cdef Py_ssize_t at
    for at in range(0, whole, 4):
        state ^= little_endian(key.data + at, 4)
        state = (
            CRC_STEPS[3][state & 0xFF]
            ^ CRC_STEPS[2][(state >> 8) & 0xFF]
            ^ CRC_STEPS[1][(state >> 16) & 0xFF]
            ^ CRC_STEPS[0][state >> 24]
        )
    for at in range(whole, key.size):
        state = CRC_STEPS[0][(state ^ key.data[at]) & 0xFF] ^ (state >> 8)
    return ~state


ctypedef uint32_t (*KeyHash)(Span) noexcept


cdef KeyHash key_hash_of(str partitioner) except NULL:
    if partitioner == "murmur2":
        return positive_murmur2_of
    if partitioner == "crc32":
        return crc32_of
    if partitioner == "fnv1a":
        return fnv1a_of
    raise KeyError(partitioner)


def partitions_for(keys, int64_t partitions, keyless):
    cdef list found = []
    for key in keys:
        if key is None:
            found.append(keyless)
        else:
            found.append(<int64_t>(hash_of(span_of(as_bytes(key))) & 0x7FFFFFFFU) % partitions)
    return found


def grouped(items, list partitions not None):
    cdef dict groups = {}
    cdef Py_ssize_t index = 0
    for item in items:
        partition = partitions[index]
        group = groups.get(partition)
        if group is None:
            group = []
            groups[partition] = group
        (<list>group).append(item)
        index += 1
    return groups


# ---- rows


cpdef now_ms():
    cdef int overflow = 0
    now_ns = time.time_ns()  # looked up each time, because tests and simulations replace it
    cdef int64_t small = PyLong_AsLongLongAndOverflow(now_ns, &overflow)
    return now_ns // 1_000_000 if overflow else small // 1_000_000


def seconds_to_ms(list numbers not None, int64_t least, int64_t most):
    cdef list times = []
    cdef int overflow = 0
    cdef double time_ms
    for number in numbers:
        if type(number) is float:
            time_ms = floor(PyFloat_AS_DOUBLE(number) * 1000.0 + 0.0005)
        elif type(number) is int:
            time_ms = PyLong_AsLongLongAndOverflow(number, &overflow) * 1000.0
        else:
            return None
        if overflow or not least < time_ms < most:
            return None
        times.append(<int64_t>time_ms)
    return times


def is_plain_json(value):
    cdef Py_ssize_t containers = 0
    return is_plain(value, &containers)


cdef bint is_plain(value, Py_ssize_t* containers) except -1:
    cdef int overflow = 0
    kind = type(value)
    if kind is str or kind is bool or value is None:
        return True
    if kind is int:
        return PyLong_AsLongLongAndOverflow(value, &overflow) != INT64_MIN and not overflow
    if kind is float:
        return isfinite(PyFloat_AS_DOUBLE(value)) != 0
    containers[0] += 1
    if containers[0] > DEPTH_MAX:
        return False
    if kind is dict:
        for name, item in (<dict>value).items():
            if type(name) is not str or not is_plain(item, containers):
                return False
        return True
    if kind is list:
        for item in <list>value:
            if not is_plain(item, containers):
                return False
        return True
    return False


cpdef tuple usual_row(time_ms, value, key, headers):
    cdef Py_ssize_t containers = 0
    cdef object pairs = ()
    if not is_timestamp(time_ms):
        return None
    try:
        if type(key) is str:
            key = (<str>key).encode()
        elif key is not None:
            return None
        if type(value) is str:
            value = (<str>value).encode()
            pairs = TEXT_HEADERS
        elif type(value) is bytes or value is None:
            pass
        elif is_plain(value, &containers):
            value = write_json(value)
            pairs = JSON_HEADERS
        elif isinstance(value, Encoded) and value.error is None:
            pairs = list(value.headers) or ()
            value = value.value
        else:
            return None
        if headers is not None:
            extended = list(pairs)
            if type(headers) is not dict or not add_headers(extended, headers):
                return None
            pairs = extended or ()
    except UnicodeEncodeError:
        return None
    return time_ms, key, value, pairs


cdef bint add_headers(list pairs, dict headers) except -1:
    for name, content in headers.items():
        if type(name) is not str or name in RESERVED_HEADERS:
            return False
        utf8_of(name)
        if type(content) is str:
            content = (<str>content).encode()
        elif type(content) is not bytes:
            return False
        pairs.append((name, content))
    return len(pairs) <= HEADERS_MAX


cdef inline bint is_timestamp(time_ms) except -1:
    cdef int overflow = 0
    return 0 <= PyLong_AsLongLongAndOverflow(time_ms, &overflow) <= TIMESTAMP_MAX


cdef inline item_of(row, Py_ssize_t index):
    return (<tuple>row)[index] if type(row) is tuple else row[index]


cpdef Py_ssize_t row_bytes(row) except -1:
    cdef Py_ssize_t size = ROW_EXTRA_BYTES + length_of(item_of(row, 1)) + length_of(item_of(row, 2))
    headers = item_of(row, 3)
    if len(headers):
        for name, content in headers:
            size += len(name) + length_of(content)
    return size


cdef inline Py_ssize_t length_of(data) except -1:
    if type(data) is bytes:
        return PyBytes_GET_SIZE(data)
    return 0 if data is None else len(data)


def doubtful_rows(list rows not None, Py_ssize_t size_max, bint needs_keys):
    cdef list found = []
    cdef Py_ssize_t index
    for index, row in enumerate(rows):
        if (
            row_bytes(row) > size_max
            or (needs_keys and row[1] is None)
            or not is_timestamp(row[0])
            or len(row[3]) > HEADERS_MAX
        ):
            found.append(index)
    return found


cdef class RowQueue:
    cdef public list items
    cdef public Py_ssize_t left
    cdef public Py_ssize_t size_max
    cdef public bint needs_keys
    cdef object time_ms  # one object for all rows of a millisecond
    cdef int64_t since_ns

    def __init__(self, Py_ssize_t left, Py_ssize_t size_max, bint needs_keys):
        self.items = []
        self.left = left
        self.size_max = size_max
        self.needs_keys = needs_keys

    def add_usual(self, value, key, headers, extra):
        cdef tuple row = usual_row(self.present_ms(), value, key, headers)
        if row is None:
            return False
        return self.append(row if extra is None else (row[0], row[1], row[2], row[3], extra))

    cdef present_ms(self):
        cdef int overflow = 0
        now_ns = time.time_ns()
        cdef int64_t small = PyLong_AsLongLongAndOverflow(now_ns, &overflow)
        if overflow or small < 0:
            return now_ns // 1_000_000
        if self.time_ms is None or not 0 <= small - self.since_ns < 1_000_000:
            self.time_ms = small // 1_000_000
            self.since_ns = small - small % 1_000_000
        return self.time_ms

    def add(self, row):
        return self.append(row)

    cdef bint append(self, row) except -1:
        cdef Py_ssize_t size = row_bytes(row)
        if size > self.left or size > self.size_max or (self.needs_keys and row[1] is None):
            return False
        self.left -= size
        self.items.append(row)
        return True


# ---- writing


@cython.final
@cython.internal
cdef class Output:
    """A bytearray that grows by doubling. Only its first `size` bytes are in use."""

    cdef bytearray data
    cdef Py_ssize_t size
    cdef int64_t size_max  # what is expected at most; 0: not known

    def __cinit__(self):
        self.data = bytearray()

    cdef inline uint8_t* extend(self, Py_ssize_t more) except NULL:
        """Return the space for more bytes. It is valid until Python code runs."""
        cdef Py_ssize_t start = self.size
        if start + more > PyByteArray_GET_SIZE(self.data):
            self.grow(start + more)
        self.size += more
        return <uint8_t*>PyByteArray_AS_STRING(self.data) + start

    cdef int grow(self, Py_ssize_t needed) except -1:
        cdef int64_t capacity = 2 * self.size
        if needed <= self.size_max <= 8 * self.size:  # spares the largest copies
            capacity = self.size_max
        return PyByteArray_Resize(self.data, max(needed, capacity))

    cdef inline int add(self, const void* data, Py_ssize_t size) except -1:
        if size > 0:
            memcpy(self.extend(size), data, size)
        return 0

    cdef inline int add_varint(self, int64_t number) except -1:
        put_varint(self.extend(varint_bytes(number)), number)
        return 0

    cdef inline int add_field(self, Span field) except -1:
        put_field(self.extend(field_bytes(field)), field)
        return 0

    cdef bytearray finish(self):
        PyByteArray_Resize(self.data, self.size)
        return self.data


cdef inline uint64_t zigzag(int64_t number) noexcept:
    return (<uint64_t>number << 1) ^ <uint64_t>(number >> 63)


cdef inline Py_ssize_t varint_bytes(int64_t number) noexcept:
    cdef uint64_t rest = zigzag(number)
    cdef Py_ssize_t size = 1
    while rest > 0x7F:
        rest >>= 7
        size += 1
    return size


cdef inline Py_ssize_t field_bytes(Span field) noexcept:
    return varint_bytes(field.size) + max(field.size, 0)


cdef inline uint8_t* put_varint(uint8_t* target, int64_t number) noexcept:
    """Write `varint_bytes` bytes, and return their end."""
    cdef uint64_t rest = zigzag(number)
    while rest > 0x7F:
        target[0] = (rest & 0x7F) | 0x80
        target += 1
        rest >>= 7
    target[0] = rest
    return target + 1


cdef inline uint8_t* put_field(uint8_t* target, Span field) noexcept:
    """Write `field_bytes` bytes, and return their end."""
    target = put_varint(target, field.size)
    if field.size <= 0:
        return target
    memcpy(target, field.data, field.size)
    return target + field.size


cdef inline bytes as_bytes(data):
    """Return None or bytes as they are, and a copy of any other buffer."""
    if data is None or type(data) is bytes:
        return <bytes>data
    return bytes(memoryview(data))


cdef inline Span utf8_of(text) except *:
    cdef Py_ssize_t size = 0
    cdef const char* data = PyUnicode_AsUTF8AndSize(text, &size)
    return Span(<const uint8_t*>data, size)


@cython.final
cdef class RecordWriter:
    cdef Output output
    cdef Output headers  # those of the record that is being added
    cdef readonly Py_ssize_t count
    cdef readonly int64_t first_timestamp
    cdef readonly int64_t max_timestamp

    def __cinit__(self):
        self.output = Output()
        self.headers = Output()
        memset(self.output.extend(BATCH_HEADER_BYTES), 0, BATCH_HEADER_BYTES)

    @property
    def size(self):
        return self.output.size

    def append(self, int64_t offset, int64_t time_ms, key, value, headers):
        self.write(offset, time_ms, as_bytes(key), as_bytes(value), headers, INT64_MAX)

    def fill(
        self,
        list rows not None,
        Py_ssize_t start,
        int64_t size_max,
        Py_ssize_t count_max,
        int64_t buffered_max,
    ):
        cdef int64_t buffered = 0
        cdef Py_ssize_t size
        self.output.size_max = size_max
        while start < len(rows) and self.count < count_max:
            row = rows[start]
            size = row_bytes(row)
            if buffered + size > buffered_max:
                break
            key = as_bytes(item_of(row, 1))
            value = as_bytes(item_of(row, 2))
            if not self.write(self.count, item_of(row, 0), key, value, item_of(row, 3), size_max):
                break
            buffered += size
            start += 1
        return start, buffered

    cdef bint write(
        self, int64_t offset, int64_t time_ms, bytes key, bytes value, headers, int64_t size_max
    ) except -1:
        """Add a record, unless others are there and the batch would exceed `size_max`."""
        cdef Span packed = self.pack_headers(headers)
        cdef int64_t first = self.first_timestamp if self.count else time_ms
        cdef int64_t delay = <int64_t>(<uint64_t>time_ms - <uint64_t>first)
        cdef Py_ssize_t length = 1 + varint_bytes(delay) + varint_bytes(offset) + packed.size
        length += field_bytes(span_of(key)) + field_bytes(span_of(value))
        cdef Py_ssize_t start = self.output.size
        cdef Py_ssize_t size = varint_bytes(length) + length
        if self.count and start + size > size_max:
            return False
        # This is the only step that can fail, so no record is left half written.
        cdef uint8_t* target = self.output.extend(size)
        target = put_varint(target, length)
        target = put_varint(target, 0)  # attributes, unused
        target = put_varint(target, delay)
        target = put_varint(target, offset)
        target = put_field(target, span_of(key))
        target = put_field(target, span_of(value))
        memcpy(target, packed.data, packed.size)
        if not self.count or time_ms > self.max_timestamp:
            self.max_timestamp = time_ms
        self.first_timestamp = first
        self.count += 1
        return True

    cdef Span pack_headers(self, headers) except *:
        cdef Py_ssize_t count = len(headers)
        self.headers.size = 0
        self.headers.add_varint(count)
        if count:
            for name, content in headers:
                data = as_bytes(content)
                self.headers.add_field(utf8_of(name))
                self.headers.add_field(span_of(data))
        return Span(<const uint8_t*>PyByteArray_AS_STRING(self.headers.data), self.headers.size)

    def finish(self):
        return self.output.finish()


# ---- reading


cdef struct Cursor:
    const uint8_t* at
    const uint8_t* end
    int int_bits  # the most bits of a length, a count or an offset
    int long_bits  # and of a difference of times


cdef struct Parsed:
    Py_ssize_t length
    int64_t delay
    int64_t offset_delta
    Span key
    Span value
    int64_t header_count
    Span headers


cdef inline int read_varint(Cursor* cursor, int bits, int64_t* number) except -1:
    cdef uint64_t value
    cdef Py_ssize_t left = cursor.end - cursor.at
    if left >= 1 and cursor.at[0] < 0x80:
        value = cursor.at[0]
        cursor.at += 1
    elif left >= 2 and cursor.at[1] < 0x80:
        value = (cursor.at[0] & 0x7F) | <uint64_t>cursor.at[1] << 7
        cursor.at += 2
    else:
        read_long_varint(cursor, bits, &value)
    number[0] = <int64_t>(value >> 1) ^ -<int64_t>(value & 1)
    return 0


cdef int read_long_varint(Cursor* cursor, int bits, uint64_t* zigzag) except -1:
    cdef uint64_t value = 0
    cdef int shift = 0
    cdef uint8_t byte = 0x80
    while byte >= 0x80:
        if cursor.at >= cursor.end:
            raise ValueError("it goes beyond the batch")
        byte = cursor.at[0]
        cursor.at += 1
        if bits - shift <= 7 and byte >> (bits - shift):
            raise ValueError(f"a number has more than {bits} bits")
        value |= <uint64_t>(byte & 0x7F) << shift
        shift += 7
    zigzag[0] = value
    return 0


cdef inline int read_field(Cursor* cursor, Span* field) except -1:
    cdef int64_t size
    read_varint(cursor, cursor.int_bits, &size)
    if size > cursor.end - cursor.at:
        raise ValueError("it goes beyond the batch")
    field.data = cursor.at
    field.size = max(size, -2)  # below -1, a null is unusual
    cursor.at += max(size, 0)
    return 0


cdef inline int read_header(Cursor* cursor, Span* name, Span* content) except -1:
    read_field(cursor, name)
    if name.size < 0:
        raise ValueError("a header has no name")
    return read_field(cursor, content)


@cython.final
@cython.internal
cdef class Parser:
    """Steps through the records of one batch. It is the only code that knows their layout.

    is_strict: apply the rules for new batches. Stored ones may be from before these rules.
    """

    cdef Py_buffer view
    cdef Cursor cursor
    cdef Parsed record
    cdef bint is_strict
    cdef Py_ssize_t count
    cdef Py_ssize_t index
    cdef int64_t first_timestamp
    cdef int64_t max_timestamp
    cdef bint has_append_time
    cdef bint has_gaps
    cdef int64_t base_offset
    cdef int64_t last_offset_delta
    cdef int64_t previous_delta

    def __cinit__(self, header, body, bint is_strict):
        self.count = header.count
        self.index = -1
        self.first_timestamp = header.first_timestamp
        self.max_timestamp = header.max_timestamp
        self.has_append_time = header.attributes & APPEND_TIME_BIT
        self.base_offset = header.base_offset
        self.last_offset_delta = header.last_offset_delta
        self.has_gaps = header.count != header.last_offset_delta + 1
        self.previous_delta = -1
        self.is_strict = is_strict
        PyObject_GetBuffer(body, &self.view, PyBUF_SIMPLE)
        self.cursor.at = <const uint8_t*>self.view.buf
        self.cursor.end = self.cursor.at + self.view.len
        self.cursor.int_bits = 32 if is_strict else 70
        self.cursor.long_bits = 64 if is_strict else 70

    def __dealloc__(self):
        PyBuffer_Release(&self.view)

    cdef bint advance(self) except -1:
        """Parse the next record into `record`. Returns False after the last one."""
        cdef Py_ssize_t left = self.cursor.end - self.cursor.at
        self.index += 1
        if self.index >= self.count:
            if left:
                raise ValueError(f"A batch has {left} bytes behind its {self.count} records.")
            return False
        if not left:
            raise ValueError(f"A batch says that it has {self.count} records; it has {self.index}.")
        self.read_ahead(left)
        try:
            self.parse()
        except ValueError as error:
            raise ValueError(f"Record {self.index} of a batch cannot be read: {error}.") from None
        return True

    cdef inline void read_ahead(self, Py_ssize_t left) noexcept:
        """Load the bytes of later records into the cache. Each record's position depends on the
        one before, so the processor would otherwise wait for memory once for each record."""
        cdef Py_ssize_t at
        for at in range(2048, min(left, 2048 + min(self.record.length, 512)), 64):
            prefetch(self.cursor.at + at)

    cdef int parse(self) except -1:
        cdef Cursor* cursor = &self.cursor
        cdef Parsed* record = &self.record
        cdef int64_t length, attributes
        cdef Span name, content
        read_varint(cursor, cursor.int_bits, &length)
        cdef const uint8_t* start = cursor.at
        read_varint(cursor, 70, &attributes)
        if self.is_strict and cursor.at != start + 1:
            raise ValueError("it has attributes that clients do not know")
        read_varint(cursor, cursor.long_bits, &record.delay)
        read_varint(cursor, cursor.int_bits, &record.offset_delta)
        read_field(cursor, &record.key)
        read_field(cursor, &record.value)
        read_varint(cursor, cursor.int_bits, &record.header_count)
        if not 0 <= record.header_count <= cursor.end - cursor.at:
            raise ValueError(f"it says that it has {record.header_count} headers")
        record.headers.data = cursor.at
        for _ in range(record.header_count):
            read_header(cursor, &name, &content)
            if self.is_strict and not is_utf8(name):
                raise ValueError("the name of a header is not UTF-8")
        record.headers.size = cursor.at - record.headers.data
        record.length = cursor.at - start
        if record.length != length:
            raise ValueError("its length is not that of its parts")
        if self.has_gaps:
            if not self.previous_delta < record.offset_delta <= self.last_offset_delta:
                raise ValueError("its offset is out of order")
            self.previous_delta = record.offset_delta
        return 0

    cdef inline Cursor header_cursor(self) noexcept:
        """Return a cursor for `read_header` that ends with the record."""
        cdef Span headers = self.record.headers
        return Cursor(headers.data, headers.data + headers.size, 70, 70)

    cdef inline int64_t offset(self) noexcept:
        cdef uint64_t delta = self.record.offset_delta if self.has_gaps else self.index
        return <int64_t>(<uint64_t>self.base_offset + delta)

    cdef inline int64_t timestamp(self) noexcept:
        if self.has_append_time:
            return self.max_timestamp
        return <int64_t>(<uint64_t>self.first_timestamp + <uint64_t>self.record.delay)

    cdef list headers(self):
        cdef Cursor cursor = self.header_cursor()
        cdef Span name, content
        cdef list pairs = []
        while cursor.at < cursor.end:
            read_header(&cursor, &name, &content)
            text = PyUnicode_DecodeUTF8(<const char*>name.data, name.size, "replace")
            pairs.append((text, bytes_of(content)))
        return pairs


cdef bint is_utf8(Span text) except -1:
    if is_ascii(text):
        return True
    try:
        PyUnicode_DecodeUTF8(<const char*>text.data, text.size, NULL)
    except UnicodeDecodeError:
        return False
    return True


cdef inline bint is_ascii(Span text) noexcept:
    cdef uint8_t bits = 0
    cdef Py_ssize_t at
    for at in range(text.size):
        bits |= text.data[at]
    return bits < 0x80


@cython.final
@cython.internal
cdef class PackedFields:
    """The keys and values of a batch, in the batch's own bytes."""

    cdef Parser parser  # holds the bytes
    cdef Output spans  # the key and the value of each record

    cdef inline Span span(self, Py_ssize_t index) except *:
        cdef Span span
        if <size_t>index >= <size_t>self.spans.size // sizeof(Span):
            raise IndexError("the batch has no such record")
        memcpy(&span, PyByteArray_AS_STRING(self.spans.data) + index * sizeof(Span), sizeof(Span))
        return span

    cdef inline void read_ahead(self, Py_ssize_t index) noexcept:
        """Load a later record into the cache, which a whole batch does not fit."""
        cdef Span value
        cdef Py_ssize_t at
        if <size_t>(2 * index + 1) < <size_t>self.spans.size // sizeof(Span):
            at = (2 * index + 1) * sizeof(Span)
            memcpy(&value, PyByteArray_AS_STRING(self.spans.data) + at, sizeof(Span))
            for at in range(0, min(value.size + 64, 512), 64):
                prefetch(value.data + at)

    def unpack(self):
        cdef Py_ssize_t count = self.parser.index
        keys = [bytes_of(self.span(2 * index)) for index in range(count)]
        values = [bytes_of(self.span(2 * index + 1)) for index in range(count)]
        return keys, values


def read_columns(header, body):
    cdef Parser parser = Parser(header, body, False)
    cdef PackedFields packed = PackedFields()
    packed.parser = parser
    packed.spans = Output()
    cdef list offsets = []
    cdef list times = []
    cdef list headers = []
    cdef list no_headers = []
    cdef dict known_headers = {}
    cdef list shared = None
    cdef Span shared_span = Span(NULL, -1)
    cdef int64_t last_time = 0
    time_ms = last_time  # one object for all records of a millisecond
    while parser.advance():
        if parser.timestamp() != last_time:
            last_time = parser.timestamp()
            time_ms = last_time
        offsets.append(parser.offset())
        times.append(time_ms)
        packed.spans.add(&parser.record.key, sizeof(Span))
        packed.spans.add(&parser.record.value, sizeof(Span))
        if not parser.record.header_count:
            headers.append(no_headers)
            continue
        if not is_equal(parser.record.headers, shared_span):
            shared_span = parser.record.headers
            encoded = bytes_of(shared_span)
            shared = known_headers.get(encoded)
            if shared is None:
                shared = known_headers[encoded] = parser.headers()
        headers.append(shared)
    return records.RecordColumns.of_packed(offsets, times, packed, headers if shared else None)


def validate(header, body, place=None):
    cdef Parser parser = Parser(header, body, True)
    cdef Parsed* record = &parser.record
    cdef int64_t least_delay = 0
    cdef int64_t most_delay = 0
    cdef Py_ssize_t largest = 0
    cdef bint lacks_keys = False
    cdef bint has_reserved = False
    cdef bint is_usual = True
    cdef Cursor cursor
    cdef Span name, content
    cdef Py_ssize_t misplaced = -1
    cdef KeyHash hashed = NULL
    cdef uint32_t partitions = 1
    cdef uint32_t partition = 0
    if place is not None:
        hashed = key_hash_of(place.partitioner)
        partitions = max(1, place.partitions)
        partition = place.partition
    while parser.advance():
        if hashed != NULL and record.key.size > 0 and hashed(record.key) % partitions != partition:
            misplaced = parser.index
            hashed = NULL
        if not parser.index or record.delay < least_delay:
            least_delay = record.delay
        if not parser.index or record.delay > most_delay:
            most_delay = record.delay
        largest = max(largest, record.length)
        lacks_keys |= record.key.size < 0
        is_usual &= record.offset_delta == parser.index
        is_usual &= record.key.size >= -1 and record.value.size >= -1
        cursor = parser.header_cursor()
        while cursor.at < cursor.end:
            read_header(&cursor, &name, &content)
            has_reserved |= begins_with(name, span_of(RESERVED_PREFIX))
            is_usual &= content.size >= -1
    first = header.first_timestamp
    return records.Summary(
        first + least_delay,
        first + most_delay,
        largest,
        lacks_keys,
        has_reserved,
        is_usual,
        misplaced,
    )


# ---- Arrow


@cython.final
@cython.internal
cdef class BinaryColumn:
    """The three buffers of an Arrow array of the type `binary`."""

    cdef Output validity
    cdef Output ends
    cdef Output data
    cdef Py_ssize_t count
    cdef uint8_t bits  # the last byte of `validity`, until it is full

    def __cinit__(self):
        cdef int32_t start = 0
        self.validity = Output()
        self.ends = Output()
        self.data = Output()
        self.ends.add(&start, sizeof(start))

    cdef int add(self, Span item) except -1:
        if item.size > INT32_MAX - self.data.size:
            raise ValueError("The records are too large for one array.")
        self.data.add(item.data, item.size)
        cdef int32_t end = self.data.size
        self.ends.add(&end, sizeof(end))
        self.bits |= (item.size >= 0) << (self.count & 7)
        self.count += 1
        if not self.count & 7:
            self.validity.add(&self.bits, 1)
            self.bits = 0
        return 0

    cdef finish(self):
        if self.count & 7:
            self.validity.add(&self.bits, 1)
        return [self.validity.finish(), self.ends.finish(), self.data.finish()]


def read_arrow(list batches not None):
    cdef Output offsets = Output()
    cdef Output times = Output()
    cdef BinaryColumn keys = BinaryColumn()
    cdef BinaryColumn values = BinaryColumn()
    cdef dict types = {}
    cdef Parser parser
    cdef int64_t number
    cdef Span last_headers
    values.data.extend(sum([len(body) for _, body in batches]))  # spares the copies of growing
    values.data.size = 0
    for header, body in batches:
        parser = Parser(header, body, False)
        last_headers = Span(NULL, -1)
        while parser.advance():
            number = parser.offset()
            offsets.add(&number, sizeof(number))
            number = parser.timestamp()
            times.add(&number, sizeof(number))
            keys.add(parser.record.key)
            values.add(parser.record.value)
            if parser.record.header_count and not is_equal(parser.record.headers, last_headers):
                last_headers = parser.record.headers
                note_types(parser.header_cursor(), types)
    return records.ArrowBuffers(
        offsets.finish(), times.finish(), keys.finish(), values.finish(), list(types)
    )


cdef int note_types(Cursor cursor, dict types) except -1:
    cdef Span name, content
    while cursor.at < cursor.end:
        read_header(&cursor, &name, &content)
        if content.size > 0 and is_equal(name, span_of(TYPES_HEADER)):
            types[bytes_of(content)] = None
    return 0


# ---- messages


def are_shallow(texts):
    for text in texts:
        if not is_shallow(span_of(<bytes?>text)):
            return False
    return True


cdef bint is_shallow(Span text) noexcept:
    cdef Py_ssize_t brackets = 0
    cdef Py_ssize_t start = 0
    cdef Py_ssize_t at
    cdef uint8_t found
    # `[` and `{` differ in one bit. Compilers turn a loop of fixed length into vector instructions.
    while start + 32 <= text.size:
        found = 0
        for at in range(32):
            found += (text.data[start + at] | 0x20) == c"{"
        brackets += found
        start += 32
    for at in range(start, text.size):
        brackets += (text.data[at] | 0x20) == c"{"
    return brackets <= DEPTH_MAX


cdef enum Form:
    BYTES
    JSON
    TEXT
    OTHER


cdef Form form_of(list headers) except *:
    """Return the form of a payload. With any but `OTHER`, the key is text if it is UTF-8."""
    cdef Form form = BYTES
    cdef Py_ssize_t index
    for index, header in enumerate(headers):
        if header[0] not in RESERVED_HEADERS:
            continue
        if index == 0 and header == IS_JSON:
            form = JSON
        elif index == 0 and header == IS_TEXT:
            form = TEXT
        else:
            return OTHER
    return form


cdef Py_ssize_t slot_of(type kind, str name) except -1:
    """Return where the instances of a class keep one of their `__slots__`."""
    slot = getattr(kind, name)
    is_slot = type(slot) is MemberDescriptorType and holds_object(slot)
    if not (is_slot and PyType_IsSubtype(kind, slot.__objclass__)):
        raise TypeError(f"{name} is no slot of {kind}")
    return offset_of(slot)


def expose_slot(type kind not None, str name not None):
    cdef bytes doc = (getattr(kind, name).__doc__ or "").encode()
    setattr(kind, name, read_only_slot(kind, name.encode(), slot_of(kind, f"_{name}"), doc))


@cython.final
@cython.no_gc_clear
cdef class iter_messages:
    cdef type kind
    cdef object place, decoders, read_json
    cdef list offsets, times, keys, values, headers
    cdef PackedFields packed
    cdef Py_ssize_t index
    cdef list last_headers
    cdef Form last_form
    cdef Py_ssize_t key_slot, payload_slot, headers_slot, time_slot, offset_slot, place_slot
    cdef Py_ssize_t stored_value_slot, stored_headers_slot

    def __cinit__(self, type kind not None, place, columns, Py_ssize_t start, decoders):
        self.kind = kind
        self.place = place
        self.decoders = decoders
        self.read_json = decoders.json
        self.offsets = columns.offsets
        self.times = columns.timestamps
        self.packed = columns.packed
        if self.packed is None:
            self.keys = columns.keys
            self.values = columns.values
        self.headers = columns.headers if columns.has_headers else None
        self.index = start
        self.last_headers = []
        self.last_form = BYTES
        self.key_slot = slot_of(kind, "_key")
        self.payload_slot = slot_of(kind, "_payload")
        self.headers_slot = slot_of(kind, "_headers")
        self.time_slot = slot_of(kind, "_time_ms")
        self.offset_slot = slot_of(kind, "_offset")
        self.place_slot = slot_of(kind, "_place")
        self.stored_value_slot = slot_of(kind, "_stored_value")
        self.stored_headers_slot = slot_of(kind, "_stored_headers")

    def __iter__(self):
        return self

    def __next__(self):
        cdef Py_ssize_t index = self.index
        if index >= len(self.offsets):
            raise StopIteration
        if self.headers is not None and self.headers[index] is not self.last_headers:
            self.last_form = form_of(self.headers[index])
            self.last_headers = self.headers[index]
        headers = self.last_headers
        cdef Form form = self.last_form
        cdef bytes value
        if self.packed is None:
            stored_key = self.keys[index]
            key = self.decode_key(span_of(stored_key), headers, form)
            value = self.values[index]
        else:
            self.packed.read_ahead(index + 3)
            key = self.decode_key(self.packed.span(2 * index), headers, form)
            value = bytes_of(self.packed.span(2 * index + 1))
        payload = value if form == BYTES else self.decode_payload(value, headers, form)
        time_ms = self.times[index]
        offset = self.offsets[index]
        message = new_instance(self.kind)
        set_slot(self.key_slot, message, key)
        set_slot(self.payload_slot, message, payload)
        set_slot(self.headers_slot, message, headers)
        set_slot(self.time_slot, message, time_ms)
        set_slot(self.offset_slot, message, offset)
        set_slot(self.place_slot, message, self.place)
        set_slot(self.stored_value_slot, message, value)
        set_slot(self.stored_headers_slot, message, headers)
        self.index = index + 1
        return message

    cdef decode_key(self, Span key, headers, Form form):
        if key.size < 0:
            return None
        if form == OTHER:
            return self.decoders.key(bytes_of(key), headers)
        try:
            return PyUnicode_DecodeUTF8(<const char*>key.data, key.size, NULL)
        except UnicodeDecodeError:
            return bytes_of(key)

    cdef decode_payload(self, bytes value, headers, Form form):
        if value is None:
            return None
        try:
            if form == TEXT:
                return value.decode()
            if form == JSON and is_shallow(span_of(value)):
                return self.read_json(value)
        except (ValueError, RecursionError):
            pass  # the general decoder accepts more, and words the error
        return self.decoders.payload(value, headers)


cdef class BlockingIterator:
    cdef public object run, portal
    cdef public unsigned long thread
    cdef object kind

    def __init__(self, run, kind):
        self.run = run
        self.kind = kind

    def __iter__(self):
        return self

    def __next__(self):
        if self.thread == <unsigned long>PyThread_get_thread_ident():
            try:
                for message in self.run.messages:
                    if type(message) is not self.kind:
                        return self.kind(self.portal, message)
                    message.portal = self.portal
                    return message
            except BaseException as error:
                self.run.messages = ()
                if not isinstance(error, Exception):
                    raise
        return self.read_next(has_frame=False)


SPEEDS_UP_STEPS = PY_VERSION_HEX < 0x030C0000  # later versions do not call the slot `am_send`


cdef class AsyncSteps:
    cdef public object run

    def __anext__(self):
        cdef Step step = Step.__new__(Step)
        step.steps = self
        return step


@cython.final
@cython.internal
@cython.freelist(4)
cdef class Step:
    """Behaves as the coroutine `steps.next_slowly()`, but creates it only if the run is empty."""

    cdef AsyncSteps steps  # None once the step has begun
    cdef object coroutine

    cdef slowly(self):
        if self.steps is not None:
            self.coroutine = self.steps.next_slowly()
            self.steps = None
        if self.coroutine is None:
            raise RuntimeError("cannot reuse already awaited coroutine")
        return self.coroutine

    def __await__(self):
        return self

    def __iter__(self):
        return self

    def __next__(self):
        return self.slowly().send(None)

    def send(self, value):
        return self.slowly().send(value)

    def throw(self, *error):
        return self.slowly().throw(*error)

    def close(self):
        self.steps = None
        if self.coroutine is not None:
            self.coroutine.close()


cdef int send_to_step(Step step, value, PyObject** result) except -1:
    result[0] = NULL
    cdef AsyncSteps steps = step.steps
    if steps is not None and value is None:
        try:
            for message in steps.run.messages:
                step.steps = None
                Py_INCREF(message)
                result[0] = <PyObject*>message
                return PYGEN_RETURN
        except BaseException as error:
            steps.fail_run()
            if not isinstance(error, Exception):
                raise
    return PyIter_Send(step.slowly(), value, result)


set_send_slot(Step, <void*>send_to_step)


# ---- requests and replies


cdef enum:
    USUAL_PARTS_MAX = 64
    USUAL_BYTES_MAX = 65_535
    USUAL_FIELDS_BYTES_MAX = 8_192
    USUAL_DEPTH_MAX = 8
    ZMTP_MORE = 1
    ZMTP_LONG = 2


cdef inline Cursor cursor_of(Span span) noexcept:
    return Cursor(span.data, span.data + span.size, 0, 0)


cdef inline const uint8_t* take(Cursor* cursor, uint64_t size) except NULL:
    if size > <uint64_t>(cursor.end - cursor.at):
        raise ValueError("it goes beyond the input")
    cursor.at += size
    return cursor.at - size


cdef inline uint64_t big_endian(const uint8_t* data, int size) noexcept:
    cdef uint64_t number = 0
    cdef int at
    for at in range(size):
        number = number << 8 | data[at]
    return number


cdef inline uint8_t* put_big_endian(uint8_t* target, uint64_t number, int size) noexcept:
    cdef int at
    for at in range(size):
        target[at] = <uint8_t>(number >> 8 * (size - 1 - at))
    return target + size


cdef inline uint8_t* put_little_endian(uint8_t* target, uint64_t number, int size) noexcept:
    cdef int at
    for at in range(size):
        target[at] = <uint8_t>(number >> 8 * at)
    return target + size


def split_usual_zmtp(bytes data not None, uint64_t part_bytes_max):
    cdef Cursor cursor = cursor_of(span_of(data))
    cdef list messages = []
    cdef list parts = []
    cdef uint8_t flags
    cdef int width
    cdef uint64_t size
    while cursor.at < cursor.end:
        flags = take(&cursor, 1)[0]
        width = 8 if flags & ZMTP_LONG else 1
        if flags > ZMTP_LONG | ZMTP_MORE or width > cursor.end - cursor.at:
            return None
        size = big_endian(take(&cursor, width), width)
        if size > part_bytes_max or size > <uint64_t>(cursor.end - cursor.at):
            return None
        parts.append(bytes_of(Span(take(&cursor, size), size)))
        if not flags & ZMTP_MORE:
            messages.append(parts)
            parts = []
    return None if parts else messages


def join_usual_zmtp(message):
    cdef Py_ssize_t size = 0
    cdef Py_ssize_t length
    cdef uint8_t more
    cdef Py_buffer view
    cdef list parts = list(message)
    for part in parts:
        if type(part) is not bytes and type(part) is not memoryview:
            return None
        length = len(part)
        size += length + (2 if length <= 255 else 9)
    if size > USUAL_BYTES_MAX:
        return None
    cdef bytes joined = PyBytes_FromStringAndSize(NULL, size)
    cdef uint8_t* target = <uint8_t*>PyBytes_AS_STRING(joined)
    cdef Py_ssize_t left = len(parts)
    for part in parts:
        left -= 1
        more = ZMTP_MORE if left else 0
        length = len(part)
        target[0] = more if length <= 255 else more | ZMTP_LONG
        target = put_big_endian(target + 1, length, 1 if length <= 255 else 8)
        PyObject_GetBuffer(part, &view, PyBUF_SIMPLE)
        if view.len != length:  # its items are not bytes
            PyBuffer_Release(&view)
            return None
        if length:
            memcpy(target, view.buf, length)
        PyBuffer_Release(&view)
        target += length
    return joined


cdef read_packed(Cursor* cursor, int depth):
    """Read one msgpack value. Raises `ValueError`, also for maps, floats and extensions."""
    cdef uint8_t tag = take(cursor, 1)[0]
    cdef int width
    cdef uint64_t number
    if tag < 0x80 or tag >= 0xE0:
        return <signed char>tag
    if tag == 0xC0:
        return None
    if tag == 0xC2 or tag == 0xC3:
        return tag == 0xC3
    if 0xCC <= tag <= 0xCF:
        width = 1 << (tag - 0xCC)
        return big_endian(take(cursor, width), width)
    if 0xD0 <= tag <= 0xD3:
        width = 1 << (tag - 0xD0)
        number = big_endian(take(cursor, width), width) << (64 - 8 * width)
        return <int64_t>number >> (64 - 8 * width)
    if 0xA0 <= tag <= 0xBF or tag == 0xD9 or tag == 0xDA:
        width = 0 if tag <= 0xBF else tag - 0xD8
        number = big_endian(take(cursor, width), width) if width else tag & 0x1F
        return PyUnicode_DecodeUTF8(<const char*>take(cursor, number), number, NULL)
    if tag == 0xC4 or tag == 0xC5:
        width = tag - 0xC3
        number = big_endian(take(cursor, width), width)
        return bytes_of(Span(take(cursor, number), number))
    if (0x90 <= tag <= 0x9F or tag == 0xDC) and depth < USUAL_DEPTH_MAX:
        number = big_endian(take(cursor, 2), 2) if tag == 0xDC else tag & 0x0F
        return [read_packed(cursor, depth + 1) for _ in range(number)]
    raise ValueError("it is of an unusual type")


def decode_usual_message(kind, message):
    cdef Py_ssize_t size = 0
    cdef int overflow = 0
    cdef Py_ssize_t index
    if type(message) is not list or not 0 < len(<list>message) <= USUAL_PARTS_MAX:
        return None
    for part in <list>message:
        size += length_of(part)
    first = message[0]
    if size > USUAL_BYTES_MAX or type(first) is not bytes or len(first) > USUAL_FIELDS_BYTES_MAX:
        return None
    cdef Cursor cursor = cursor_of(span_of(first))
    try:
        decoded = read_packed(&cursor, 0)
    except ValueError:
        return None
    if cursor.at != cursor.end or type(decoded) is not list or len(decoded) < 4:
        return None
    cdef list fields = decoded
    for index in range(4):
        number = fields[index]
        if type(number) is not int or PyLong_AsLongLongAndOverflow(number, &overflow) < 0:
            return None
    return kind(fields[0], fields[1], fields[2], fields[3], fields[4:], (<list>message)[1:])


# ---- frames


cdef enum:
    FRAME_HEADER_BYTES = 48
    FRAME_COVERED_BYTES = 44  # the log id, and the header without its CRC and chain
    BATCH_UNCOVERED_BYTES = 21
    CHAIN_BYTES = 8


cdef struct FrameFields:
    uint32_t size
    uint32_t crc
    uint32_t annotation_size
    uint64_t term
    uint64_t index
    int64_t time_ms


cdef inline uint64_t little_endian_64(const uint8_t* data) noexcept:
    return little_endian(data, 4) | <uint64_t>little_endian(data + 4, 4) << 32


@cython.final
cdef class UsualFrames:
    cdef object header_kind, data_kind, empty_hash
    cdef uint8_t version, kind_number
    cdef uint32_t size_max, annotation_size_max

    def __cinit__(self, header_kind, data_kind, uint8_t version):
        self.header_kind = header_kind
        self.data_kind = data_kind
        self.kind_number = data_kind
        self.version = version
        self.size_max = limits.FRAME_BYTES_MAX
        self.annotation_size_max = limits.ANNOTATION_BYTES_MAX
        self.empty_hash = blake2b(digest_size=CHAIN_BYTES)

    def decode_header(self, buffer, Py_ssize_t position):
        cdef Py_buffer view
        cdef FrameFields fields
        cdef const uint8_t* frame
        PyObject_GetBuffer(buffer, &view, PyBUF_SIMPLE)
        try:
            frame = self.read(&view, position, &fields)
            return self.header(&fields, chain_in(frame)) if frame else None
        finally:
            PyBuffer_Release(&view)

    def check(self, uint64_t log_id, buffer, Py_ssize_t position, bytes previous_chain):
        cdef Py_buffer view
        cdef FrameFields fields
        cdef const uint8_t* frame
        cdef const uint8_t* batch
        cdef Py_ssize_t start
        PyObject_GetBuffer(buffer, &view, PyBUF_SIMPLE)
        try:
            frame = self.read(&view, position, &fields)
            if not frame or fields.size > view.len - position:
                return None
            start = FRAME_HEADER_BYTES + fields.annotation_size
            batch = frame + start
            if big_endian(batch + 8, 4) + 12 != <uint64_t>(fields.size - start):
                return None
            if frame_crc(log_id, frame, &fields) != fields.crc:
                return None
            start += position + BATCH_UNCOVERED_BYTES
            covered = memoryview(buffer)[start : position + fields.size]
            if crc32c(covered) != big_endian(batch + 17, 4):
                return None
            chain = chain_in(frame)
            if previous_chain is not None and (
                len(previous_chain) != CHAIN_BYTES
                or self.link(previous_chain, fields.crc, batch) != chain
            ):
                return None
            return self.header(&fields, chain)
        finally:
            PyBuffer_Release(&view)

    def encode(
        self, log_id, index, term, time_ms, previous_chain, batch, base_offset, annotation
    ):
        cdef FrameFields fields
        if type(batch) is not bytes or type(annotation) is not bytes:
            return None
        if type(previous_chain) is not bytes:
            return None
        cdef Span notes = span_of(annotation)
        cdef Span records = span_of(batch)
        if (
            records.size < BATCH_HEADER_BYTES
            or notes.size > self.annotation_size_max
            or FRAME_HEADER_BYTES + notes.size + records.size > self.size_max
            or len(previous_chain) != CHAIN_BYTES
            or not (0 < index <= INT64_MAX and 0 <= term <= INT32_MAX)
        ):
            return None
        fields.size = FRAME_HEADER_BYTES + notes.size + records.size
        fields.annotation_size = notes.size
        fields.term = term
        fields.index = index
        fields.time_ms = time_ms
        cdef bytes data = PyBytes_FromStringAndSize(NULL, fields.size)
        cdef uint8_t* frame = <uint8_t*>PyBytes_AS_STRING(data)
        cdef uint8_t* stamped = frame + FRAME_HEADER_BYTES + notes.size
        self.put_header(frame, &fields)
        memcpy(frame + FRAME_HEADER_BYTES, notes.data, notes.size)
        memcpy(stamped, records.data, records.size)
        put_big_endian(stamped, <int64_t>base_offset, 8)
        put_big_endian(stamped + 12, fields.term, 4)
        fields.crc = frame_crc(log_id, frame, &fields)
        put_little_endian(frame + 4, fields.crc, 4)
        cdef bytes chain = self.link(previous_chain, fields.crc, stamped)
        memcpy(frame + FRAME_HEADER_BYTES - CHAIN_BYTES, PyBytes_AS_STRING(chain), CHAIN_BYTES)
        return self.header(&fields, chain), data

    cdef const uint8_t* read(
        self, Py_buffer* view, Py_ssize_t position, FrameFields* fields
    ) noexcept:
        """Return the start of a usual header, or NULL. Its frame may end beyond the buffer."""
        if not 0 <= position <= view.len - FRAME_HEADER_BYTES:
            return NULL
        cdef const uint8_t* frame = <const uint8_t*>view.buf + position
        fields.size = little_endian(frame, 4)
        fields.crc = little_endian(frame + 4, 4)
        fields.annotation_size = little_endian(frame + 10, 2)
        fields.term = little_endian_64(frame + 16)
        fields.index = little_endian_64(frame + 24)
        fields.time_ms = <int64_t>little_endian_64(frame + 32)
        cdef Py_ssize_t least = FRAME_HEADER_BYTES + fields.annotation_size + BATCH_HEADER_BYTES
        if (
            frame[8] == self.version
            and frame[9] == self.kind_number
            and not little_endian(frame + 12, 4)
            and least <= fields.size <= self.size_max
            and 0 < fields.index <= <uint64_t>INT64_MAX
            and fields.term <= <uint64_t>INT32_MAX
        ):
            return frame
        return NULL

    cdef void put_header(self, uint8_t* frame, FrameFields* fields) noexcept:
        memset(frame, 0, FRAME_HEADER_BYTES)
        put_little_endian(frame, fields.size, 4)
        frame[8] = self.version
        frame[9] = self.kind_number
        put_little_endian(frame + 10, fields.annotation_size, 2)
        put_little_endian(frame + 16, fields.term, 8)
        put_little_endian(frame + 24, fields.index, 8)
        put_little_endian(frame + 32, fields.time_ms, 8)

    cdef header(self, FrameFields* fields, bytes chain):
        return self.header_kind(
            fields.size,
            fields.crc,
            self.data_kind,
            fields.annotation_size,
            fields.term,
            fields.index,
            fields.time_ms,
            chain,
        )

    cdef bytes link(self, bytes previous_chain, uint32_t crc, const uint8_t* batch):
        cdef uint8_t[16] linked  # the chain, and the CRCs of the frame and its batch
        memcpy(linked, PyBytes_AS_STRING(previous_chain), CHAIN_BYTES)
        memcpy(put_little_endian(linked + CHAIN_BYTES, crc, 4), batch + 17, 4)
        state = self.empty_hash.copy()
        state.update(PyBytes_FromStringAndSize(<const char*>linked, sizeof(linked)))
        return state.digest()


cdef inline bytes chain_in(const uint8_t* frame):
    return bytes_of(Span(frame + FRAME_HEADER_BYTES - CHAIN_BYTES, CHAIN_BYTES))


cdef int64_t frame_crc(uint64_t log_id, const uint8_t* frame, FrameFields* fields) except -1:
    """Return the CRC of a whole frame with a batch."""
    cdef Py_ssize_t head = fields.annotation_size + BATCH_UNCOVERED_BYTES
    cdef bytes covered = PyBytes_FromStringAndSize(NULL, FRAME_COVERED_BYTES + head)
    cdef uint8_t* target = put_little_endian(<uint8_t*>PyBytes_AS_STRING(covered), log_id, 8)
    memcpy(target, frame, 4)
    memcpy(target + 4, frame + 8, 32)
    memcpy(target + 36, frame + FRAME_HEADER_BYTES, head)
    return crc32c(covered)
