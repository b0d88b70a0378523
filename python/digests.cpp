// The digests by which a worker of `teson launch` checks its script's state in every step.
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <numeric>
#include <span>
#include <string_view>
#include <vector>

#include "python/engines/hooks_pass.h"
#include "teson/base/hash.h"

// These belong to CPython's stable ABI, so one build serves every interpreter.
// NOLINTBEGIN(readability-identifier-naming)
extern "C" {
struct PyObject;
std::ptrdiff_t PyList_Size(PyObject* list);
PyObject* PyList_GetItem(PyObject* list, std::ptrdiff_t index);
int PyDict_Next(PyObject* dict, std::ptrdiff_t* position, PyObject** key, PyObject** value);
}
// NOLINTEND(readability-identifier-naming)

namespace teson::python {

TESON_EXPORT std::uint64_t teson_hash(const char* bytes, std::size_t size) {
  return hash64(std::string_view(bytes, size));
}

/// The sum of the 64-bit words, and of the bytes that are left over.
TESON_EXPORT std::uint64_t teson_checksum(const unsigned char* bytes, std::size_t size) {
  constexpr std::size_t word = sizeof(std::uint64_t), line = 64, page = 4096;
  const auto word_at = [bytes](std::size_t offset) {
    std::uint64_t value = 0;
    std::memcpy(&value, bytes + offset, word);
    return value;
  };
  std::uint64_t sum = 0;
  std::size_t at = 0;
  // The processor's own prefetching stops at the end of each page.
  for (; at + page < size; at += line) {
    __builtin_prefetch(bytes + at + page, /*rw=*/0, /*locality=*/2);
    for (std::size_t offset = 0; offset < line; offset += word)
      sum += word_at(at + offset);
  }
  for (; at + word <= size; at += word)
    sum += word_at(at);
  return std::accumulate(bytes + at, bytes + size, sum);
}

/// Hashes the addresses of the keys and values in a list of `dicts`, and those in a list of
/// `objects`. It never reads what they point to, which would miss the cache. It needs the GIL.
TESON_EXPORT std::uint64_t teson_hash_addresses(PyObject* dicts, PyObject* objects) {
  std::vector<PyObject*> addresses;
  for (std::ptrdiff_t index = 0; index < PyList_Size(dicts); ++index) {
    PyObject* const dict = PyList_GetItem(dicts, index);
    PyObject *key = nullptr, *value = nullptr;
    for (std::ptrdiff_t position = 0; PyDict_Next(dict, &position, &key, &value) != 0;) {
      addresses.push_back(key);
      addresses.push_back(value);
    }
    addresses.push_back(nullptr);
  }
  for (std::ptrdiff_t index = 0; index < PyList_Size(objects); ++index)
    addresses.push_back(PyList_GetItem(objects, index));
  return hash64(std::as_bytes(std::span(addresses)));
}

}  // namespace teson::python
