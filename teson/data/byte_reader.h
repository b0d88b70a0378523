#pragma once

#include <cstddef>
#include <memory>
#include <stop_token>
#include <string>

#include "teson/base/error.h"
#include "teson/base/fd.h"
#include "teson/base/hash.h"

namespace teson::data {

/// Reads a file in pieces. What gzip or zstd has packed is unpacked on the way, in bounded memory
/// however large it becomes; its first bytes tell, not its name. One thread.
class ByteReader {
 public:
  static Result<ByteReader> open(const std::string& path);
  ByteReader(ByteReader&&) noexcept;
  ~ByteReader();
  /// Appends up to 256 KiB to `out` and says how many; 0 at the end. `invalid`, naming the file, if
  /// it was packed and is damaged or cut short.
  Result<std::size_t> read(std::string& out);
  /// Of the file as it is, once read() gave 0. Call once.
  std::string sha256() { return digest_.finish(); }

 private:
  struct Unpacker;
  struct Gzip;
  struct Zstd;
  ByteReader(std::string path, Fd file);
  Result<void> fill();

  std::string path_;
  Fd file_;
  Sha256 digest_;
  std::string packed_;  ///< read from the file
  std::size_t used_ = 0;
  bool begun_ = false;
  std::unique_ptr<Unpacker> unpacker_;  ///< null for a plain file
};

/// Reads a file to its end for ByteReader::sha256. `aborted` if a stop is requested.
Result<std::string> sha256_of_file(const std::string& path, const std::stop_token& stop = {});

}  // namespace teson::data
