#pragma once

#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/base/fd.h"
#include "teson/data/batch.h"
#include "teson/data/corpus.h"

namespace teson::data {

class PreparedCorpus;
class Sampler;

/// Where a training document begins among the tokens, and where it came from. The file
/// train.origins is an array of these, in order (docs/formats/tokens.md).
struct Origin {
  std::uint64_t token = 0;
  RecordPlace place;
};

/// Writes that file. One thread.
class OriginWriter {
 public:
  static Result<OriginWriter> make(const std::filesystem::path& folder);
  Result<void> append(const Origin& origin);
  /// Makes it durable.
  Result<void> finish();

 private:
  Result<void> flush();

  Fd file_;
  std::filesystem::path path_;
  std::string buffer_;
};

/// The part of a sample's row that belongs to one document.
struct Excerpt {
  std::size_t first = 0, tokens = 0;  ///< in the row
  std::string text;
  /// These are empty if the corpus was prepared without origins.
  std::string file, unit;
  std::uint64_t number = 0;  ///< of the "line", "row" or "record" on which the excerpt begins
};

/// In the order of the row, without its padding. `sampler` is one of the corpus's training split.
Result<std::vector<Excerpt>> excerpts_of(const PreparedCorpus& corpus, const Sampler& sampler,
                                         SampleId sample);

}  // namespace teson::data
