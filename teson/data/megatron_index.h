#pragma once

#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <fstream>
#include <string>

#include "teson/base/error.h"

namespace teson::data {

/// The .idx beside a .bin of Megatron-LM or GPT-NeoX, which gives the width of the tokens and the
/// ends of the documents. It is read as it is needed, in constant memory. One thread.
class MegatronIndex {
 public:
  static std::filesystem::path path_for(std::filesystem::path bin);
  static bool exists_for(const std::filesystem::path& bin);
  /// `invalid`, naming the file, if it is no such index, is cut short or is not one of integers.
  static Result<MegatronIndex> open(const std::filesystem::path& path);

  std::size_t token_bytes() const { return token_bytes_; }
  /// The number of tokens in the next document that has any; 0 after the last.
  Result<std::uint64_t> next_document();

 private:
  Failure damaged(std::string_view what) const;

  std::string path_;
  std::size_t token_bytes_ = 0;
  /// The file's three tables: a length and a byte offset for each sequence, and for each document
  /// the number of its first sequence.
  std::ifstream lengths_, offsets_, documents_;
  std::uint64_t sequences_ = 0, documents_left_ = 0;
  std::uint64_t sequence_ = 0, offset_ = 0;  ///< of the next sequence
};

}  // namespace teson::data
