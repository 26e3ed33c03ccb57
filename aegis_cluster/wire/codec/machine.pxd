# The forms in C of the operations that machine.py documents.

from cpython.bytearray cimport PyByteArray_AS_STRING
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.memoryview cimport PyMemoryView_GET_BUFFER
from libc.stdint cimport INT64_MAX, INT64_MIN, int32_t, int64_t, uint8_t, uint64_t
from libc.string cimport memcmp, memcpy

cdef extern from "Python.h":
    """
    #include <structmember.h>

    #define aegis_floor(number) ((int64_t)floor(number))
    #define aegis_new_instance(kind) ((PyTypeObject *)kind)->tp_alloc((PyTypeObject *)kind, 0)
    #define aegis_set_slot(target, at, value) \\
        Py_XSETREF(*(PyObject **)((char *)target + at), Py_NewRef(value))
    #ifndef __GNUC__
    #define __builtin_prefetch(address)
    #endif

    static Py_ssize_t aegis_slot_of(PyTypeObject *kind, PyObject *name) {
        Py_ssize_t at = -1;
        PyObject *slot = PyObject_GetAttr((PyObject *)kind, name);
        if (!slot)
            return -1;
        if (Py_IS_TYPE(slot, &PyMemberDescr_Type) && PyType_IsSubtype(kind, PyDescr_TYPE(slot))
            && ((PyMemberDescrObject *)slot)->d_member->type == T_OBJECT_EX)
            at = ((PyMemberDescrObject *)slot)->d_member->offset;
        else
            PyErr_Format(PyExc_TypeError, "%S is no slot of %R", name, kind);
        Py_DECREF(slot);
        return at;
    }

    /* A descriptor refers to its definition for as long as the process runs. */
    static PyObject *aegis_read_only_slot(
        PyTypeObject *kind, const char *name, Py_ssize_t at, const char *doc
    ) {
        PyMemberDef *member = malloc(sizeof *member);
        if (!member || !(name = strdup(name)))
            return PyErr_NoMemory();
        *member = (PyMemberDef){name, T_OBJECT_EX, at, READONLY, strdup(doc)};
        return PyDescr_NewMember(kind, member);
    }
    """
    const bint IS_COMPILED "1"
    const unsigned long SOURCE_CRC  # defined by the build

    int64_t floor "aegis_floor" (double number)
    bint is_finite "isfinite" (double number)
    bint is_ascii "PyUnicode_IS_ASCII" (object text)
    void untrack "PyObject_GC_UnTrack" (object row)
    unsigned long thread_id "PyThread_get_thread_ident" ()
    int resize "PyByteArray_Resize" (object data, Py_ssize_t size) except -1
    object new_instance "aegis_new_instance" (type kind)
    void set_slot "aegis_set_slot" (object target, Py_ssize_t slot, object value)
    Py_ssize_t slot_of "aegis_slot_of" (type kind, object name) except -1
    object aegis_read_only_slot(type kind, const char* name, Py_ssize_t at, const char* doc)
    void __builtin_prefetch(const void* address)


cdef inline Py_ssize_t count_brackets(bytes text) noexcept:
    cdef const uint8_t* data = <const uint8_t*>PyBytes_AS_STRING(text)
    cdef Py_ssize_t size = PyBytes_GET_SIZE(text)
    cdef Py_ssize_t count = 0
    cdef Py_ssize_t start = 0
    cdef Py_ssize_t at
    cdef uint8_t found
    # `[` and `{` differ in one bit. Compilers turn a loop of fixed length into vector instructions.
    while start + 32 <= size:
        found = 0
        for at in range(32):
            found += (data[start + at] | 0x20) == c"{"
        count += found
        start += 32
    for at in range(start, size):
        count += (data[at] | 0x20) == c"{"
    return count


cdef inline int64_t saturated(number) except? -1:
    cdef int overflow = 0
    cdef int64_t small = PyLong_AsLongLongAndOverflow(number, &overflow)
    if overflow:
        return INT64_MAX if overflow > 0 else INT64_MIN
    return small


cdef inline int64_t wrapping_sum(int64_t first, int64_t second) noexcept:
    return <int64_t>(<uint64_t>first + <uint64_t>second)


cdef inline int64_t wrapping_difference(int64_t first, int64_t second) noexcept:
    return <int64_t>(<uint64_t>first - <uint64_t>second)


cdef inline const uint8_t* readable(view) noexcept:
    return <const uint8_t*>PyMemoryView_GET_BUFFER(view).buf


cdef inline uint8_t* writable(bytearray data) noexcept:
    return <uint8_t*>PyByteArray_AS_STRING(data)


cdef inline int32_t* int32s(bytearray data) noexcept:
    return <int32_t*>PyByteArray_AS_STRING(data)


cdef inline int64_t* int64s(bytearray data) noexcept:
    return <int64_t*>PyByteArray_AS_STRING(data)


cdef inline void put(uint8_t* target, Py_ssize_t at, bytes data) noexcept:
    memcpy(target + at, PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data))


cdef inline void copy(
    uint8_t* target, Py_ssize_t at, const uint8_t* source, Py_ssize_t start, Py_ssize_t size
) noexcept:
    memcpy(target + at, source + start, size)


cdef inline bint has_at(const uint8_t* source, Py_ssize_t at, bytes part) noexcept:
    return memcmp(source + at, PyBytes_AS_STRING(part), PyBytes_GET_SIZE(part)) == 0


cdef inline void prefetch(const uint8_t* source, Py_ssize_t start, Py_ssize_t end) noexcept:
    while start < end:
        __builtin_prefetch(source + start)
        start += 64


cdef inline int expose_slot(type kind, str name, str slot_name) except -1:
    cdef bytes doc = (getattr(kind, name).__doc__ or "").encode()
    setattr(kind, name, aegis_read_only_slot(kind, name.encode(), slot_of(kind, slot_name), doc))
    return 0
