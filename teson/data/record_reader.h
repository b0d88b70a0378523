#pragma once

#include <cstdint>

#include "teson/base/error.h"
#include "teson/data/corpus.h"
#include "teson/data/python_helper.h"

namespace teson::data {

/// Reads structured files through Python: tables, JSON, and conversations in any of them. The
/// arguments of the constructor outlive it. One thread.
class RecordReader {
 public:
  RecordReader(const CorpusOptions& options, const Tokenizer& tokenizer, Findings& findings)
      : options_(options),
        tokenizer_(tokenizer),
        findings_(findings),
        python_(options.python, options.stop) {}

  /// Hands on each record from `first_line` on, as text that is not yet stripped or as marked text.
  /// Before that, it sets the number and the unit of `place`. Returns whether some record had the
  /// field CorpusOptions::json_field.
  Result<bool> read(const Source& source, SourceKind kind, std::uint64_t first_line,
                    RecordPlace& place, const TakeDocument& take);

 private:
  const CorpusOptions& options_;
  const Tokenizer& tokenizer_;
  Findings& findings_;
  PythonHelper python_;
  bool has_sent_options_ = false;
};

}  // namespace teson::data
