#include <fmt/format.h>
#include <unistd.h>

#include "teson/base/file.h"
#include "teson/base/hash.h"
#include "teson/data/folder_lock.h"
#include "teson/data/prepare.h"
#include "teson/data/prepared_files.h"

namespace teson::data {
namespace fs = std::filesystem;
namespace {

constexpr std::size_t manifest_bytes_max = 1 << 30;

std::string fingerprint_of(const CorpusManifest& manifest) {
  Sha256 digest;
  digest.update(fmt::format("teson corpus 1\n{}\n", manifest.tokenizer));
  for (const auto* split : {&manifest.train, &manifest.validation}) {
    digest.update(fmt::format("{} tokens\n", split->tokens));
    for (const ShardEntry& shard : split->shards)
      digest.update(fmt::format("{} {:016x}\n", shard.tokens, shard.checksum));
    if (split->index.conversations > 0)
      digest.update(fmt::format("index {:016x}\n", split->index.checksum));
  }
  return digest.finish();
}

}  // namespace

struct PreparedCorpus::State {
  fs::path folder;
  FolderLock lock;
  CorpusManifest manifest;
  Tokenizer tokenizer;
  TokenStream train, validation;
  std::string fingerprint;
  std::vector<IndexedConversation> train_index, validation_index;
};

const fs::path& PreparedCorpus::folder() const {
  return state_->folder;
}
const CorpusManifest& PreparedCorpus::manifest() const {
  return state_->manifest;
}
const Tokenizer& PreparedCorpus::tokenizer() const {
  return state_->tokenizer;
}
const TokenStream& PreparedCorpus::train() const {
  return state_->train;
}
const TokenStream& PreparedCorpus::validation() const {
  return state_->validation;
}
std::span<const IndexedConversation> PreparedCorpus::train_conversations() const {
  return state_->train_index;
}
std::span<const IndexedConversation> PreparedCorpus::validation_conversations() const {
  return state_->validation_index;
}
const std::string& PreparedCorpus::fingerprint() const {
  return state_->fingerprint;
}

Error part_error(const fs::path& path, Error error) {
  std::error_code code;
  if (fs::status(path, code).type() != fs::file_type::not_found) return error;
  return {ErrorKind::invalid,
          fmt::format("'{}' is missing; prepare the corpus again", path.string())};
}

Result<CorpusManifest> read_manifest(const fs::path& folder) {
  const fs::path path = folder / manifest_file;
  TESON_TRY(const std::string text, read_file(path, manifest_bytes_max));
  return decode_manifest(text, path.string());
}

Result<PreparedCorpus> open_prepared(const fs::path& folder) {
  const fs::path path = folder / manifest_file;
  if (::access(path.c_str(), F_OK) != 0) {
    return fail(ErrorKind::invalid,
                fmt::format("'{}' holds no prepared corpus: there is no {}; prepare it first",
                            folder.string(), manifest_file));
  }
  auto lock = FolderLock::try_shared(folder / use_lock_file);
  if (!lock)
    return fail(
        lock.error().in(fmt::format("the corpus in '{}' is being prepared anew", folder.string())));
  TESON_TRY(CorpusManifest manifest, read_manifest(folder));
  auto tokenizer = Tokenizer::load(folder / tokenizer_file, {manifest.end_of_text});
  if (!tokenizer) return fail(part_error(folder / tokenizer_file, tokenizer.error()));
  if (tokenizer->fingerprint() != manifest.tokenizer ||
      tokenizer->vocabulary_size() != manifest.vocabulary) {
    return fail(
        ErrorKind::invalid,
        fmt::format(
            "'{}' is not the tokenizer that the corpus beside it was prepared with; prepare "
            "the corpus again",
            (folder / tokenizer_file).string()));
  }
  TESON_TRY(TokenStream train,
            TokenStream::open(folder, manifest.train.shards, manifest.tokenizer));
  TESON_TRY(TokenStream validation,
            TokenStream::open(folder, manifest.validation.shards, manifest.tokenizer));
  TESON_TRY(auto train_index,
            read_index(folder / train_index_file, manifest.train.index, train.size()));
  TESON_TRY(auto validation_index, read_index(folder / validation_index_file,
                                              manifest.validation.index, validation.size()));
  std::string fingerprint = fingerprint_of(manifest);
  return PreparedCorpus(std::make_shared<PreparedCorpus::State>(
      PreparedCorpus::State{folder, std::move(*lock), std::move(manifest), std::move(*tokenizer),
                            std::move(train), std::move(validation), std::move(fingerprint),
                            std::move(train_index), std::move(validation_index)}));
}

}  // namespace teson::data
