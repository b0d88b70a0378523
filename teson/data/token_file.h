#pragma once

#include <functional>
#include <string>

#include "teson/base/error.h"
#include "teson/data/corpus.h"

namespace teson::data {

/// Reads tokens as nanoGPT writes them (2, 4 or 8 bytes each, nothing else), Megatron (with an
/// index beside them: MegatronIndex) or llm.c (a header of 1024 bytes, then 2 or 4 bytes each;
/// dev/data/data_common.py), and hands on those between two of the index's boundaries or
/// end-of-text tokens as a document (see TakeDocument), at most document_bytes_max / 4 at once.
/// Returns the file's SHA-256. `invalid`, naming the file: a token outside the vocabulary, another
/// number of tokens than the header says, half a token at the end.
Result<std::string> read_token_file(const std::string& path, const CorpusOptions& options,
                                    const TakeDocument& take);

}  // namespace teson::data
