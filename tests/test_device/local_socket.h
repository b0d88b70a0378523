#pragma once

#include <cstddef>
#include <span>
#include <string>
#include <utility>

namespace teson::test_device {

/// A non-blocking Unix stream socket. Names lie in TESON_TEST_DEVICE_FOLDER, where other network
/// namespaces reach them, or else in the abstract namespace, which leaves no files.
class LocalSocket {
 public:
  LocalSocket() = default;
  LocalSocket(LocalSocket&& other) noexcept { *this = std::move(other); }
  LocalSocket& operator=(LocalSocket&& other) noexcept {
    std::swap(descriptor_, other.descriptor_);
    std::swap(has_ended_, other.has_ended_);
    return *this;
  }
  ~LocalSocket();

  static LocalSocket listen(const std::string& name);
  /// These return a closed socket if the other side is not there yet.
  static LocalSocket connect(const std::string& name);
  LocalSocket accept() const;

  /// These return the number of bytes moved. A write of a few kilobytes is atomic.
  std::size_t write(std::span<const std::byte> bytes) const;
  std::size_t read(std::span<std::byte> bytes);

  template <typename T>
  bool write_value(const T& value) const {
    return write(std::as_bytes(std::span(&value, 1))) == sizeof(T);
  }
  template <typename T>
  bool read_value(T& value) {
    return read(std::as_writable_bytes(std::span(&value, 1))) == sizeof(T);
  }

  int descriptor() const { return descriptor_; }
  bool is_open() const { return descriptor_ >= 0; }
  /// Whether a read has reached the end of the stream.
  bool has_ended() const { return has_ended_; }

 private:
  explicit LocalSocket(int descriptor) : descriptor_(descriptor) {}

  int descriptor_ = -1;
  bool has_ended_ = false;
};

}  // namespace teson::test_device
