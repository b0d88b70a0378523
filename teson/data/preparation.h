#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <stop_token>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/data/bpe.h"
#include "teson/data/ordered_work.h"
#include "teson/data/origins.h"
#include "teson/data/prepare.h"
#include "teson/data/spool.h"

namespace teson::data {

/// Tells how far a stage has come, and ends it on request. One thread.
class Stages {
 public:
  Stages(const PrepareProgressFn& progress, std::stop_token stop)
      : progress_(progress), stop_(std::move(stop)) {}

  void begin(PrepareStage stage, std::uint64_t total = 0);
  void report(const PrepareProgress& now);
  /// `aborted` if that was asked for.
  Result<void> advance(std::uint64_t bytes);
  const std::stop_token& stop() const { return stop_; }

 private:
  const PrepareProgressFn& progress_;
  std::stop_token stop_;
  PrepareProgress now_;
  std::uint64_t reported_ = 0;
};

/// Whether the sources that were prepared have the same text as those found.
bool same_sources(const std::vector<CorpusManifest::SourceEntry>& prepared,
                  const std::vector<Source>& found);

/// Makes tokenizer, shards and manifest in a folder that nobody else uses, or finishes what an
/// interrupted preparation of the same settings and sources has begun there.
class Preparation {
 public:
  /// The settings are digests, for the manifest.
  Preparation(const PrepareOptions& options, Stages& stages, std::vector<Source> sources,
              std::string settings, std::string chat_settings);
  /// Everything up to the manifest, which is written last.
  Result<void> run();

 private:
  /// What one thread encodes at once: documents end to end.
  struct Batch {
    std::string bytes;
    struct Piece {
      std::size_t end;  ///< in `bytes`
      std::uint32_t part;
      bool is_tokens;
      bool is_marked;
      RecordPlace place;
    };
    std::vector<Piece> pieces;
    std::vector<std::vector<TokenId>> tokens;  ///< of each
  };
  /// What the finished shards of a split hold.
  struct Progress {
    std::uint64_t documents = 0;  ///< in full
    std::uint64_t tokens = 0;     ///< of the next one
  };

  /// False if there is nothing to go on with.
  Result<bool> resume();
  Result<void> begin_anew();
  Result<void> remove_old_files() const;
  Result<void> read();
  Result<Tokenizer> learn();
  void add(const Spool::Document& document);
  Result<void> choose_split();
  /// Each document with its hash, or the two parts of a single one.
  Result<void> for_each(const std::function<Result<void>(const Spool::Document&, DocumentHash hash,
                                                         bool validation)>& take);
  Result<void> encode(bool validation);
  Result<Progress> count_finished(const std::vector<ShardEntry>& finished, bool validation);
  Result<void> encode_batch(Batch& batch, Encoder& encoder) const;
  Result<void> encode_text(std::string_view text, Encoder& encoder,
                           std::vector<TokenId>& tokens) const;
  void count_in_part(std::uint32_t part, std::uint64_t tokens, bool validation);
  /// Notes the tokens of a document in the manifest and in index_.
  void count(const Batch::Piece& piece, std::span<const TokenId> tokens, bool validation);

  const PrepareOptions& options_;
  Stages& stages_;
  std::vector<Source> sources_;
  std::optional<Tokenizer> tokenizer_;
  CorpusManifest manifest_;
  std::optional<Spool> spool_;
  std::uint64_t validation_bytes_ = 0;  ///< of the documents that their hash alone puts there
  std::uint64_t hash_max_ = 0;
  std::vector<IndexedConversation> index_;  ///< of the split that is being encoded
  OriginWriter origins_;
  SplitRule rule_;
  bool masked_ = false;                   ///< some document is a conversation
  std::vector<std::uint64_t> frequency_;  ///< of training tokens that are not masked
};

}  // namespace teson::data
