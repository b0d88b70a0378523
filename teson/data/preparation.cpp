#include "teson/data/preparation.h"

#include <algorithm>
#include <cerrno>
#include <cmath>
#include <cstring>
#include <memory>
#include <thread>

#include <fmt/format.h>
#include <unistd.h>

#include "teson/base/file.h"
#include "teson/data/byte_reader.h"
#include "teson/data/chatml.h"
#include "teson/data/library_tokenizer.h"
#include "teson/data/marked_text.h"
#include "teson/data/prepared_files.h"
#include "teson/data/source_format.h"

namespace teson::data {
namespace fs = std::filesystem;
namespace {

constexpr std::uint64_t bytes_between_progress = 4 << 20;
constexpr std::size_t batch_bytes = 128 << 10;
constexpr std::size_t manifest_bytes_max = 1 << 30;

/// Entropy of a frequency table, in nats.
double entropy_of(const std::vector<std::uint64_t>& counts) {
  double total = 0, sum = 0;
  for (const std::uint64_t count : counts)
    total += static_cast<double>(count);
  if (total == 0) return 0;
  for (const std::uint64_t count : counts) {
    const double p = static_cast<double>(count) / total;
    if (count > 0) sum -= p * std::log(p);
  }
  return sum;
}

/// Whether some of its tokens will be masked.
bool is_masked(const Spool::Document& document) {
  return !document.is_tokens && is_marked_text(document.bytes);
}

Result<void> remove_file(const fs::path& path) {
  if (::unlink(path.c_str()) == 0 || errno == ENOENT) return {};
  return fail_errno("remove", path, errno);
}

}  // namespace

void Stages::begin(PrepareStage stage, std::uint64_t total) {
  reported_ = 0;
  report({stage, 0, total});
}

void Stages::report(const PrepareProgress& now) {
  now_ = now;
  if (progress_) progress_(now_);
}

Result<void> Stages::advance(std::uint64_t bytes) {
  now_.done += bytes;
  if (now_.done - reported_ >= bytes_between_progress) {
    reported_ = now_.done;
    report(now_);
  }
  if (!stop_.stop_requested()) return {};
  return fail(ErrorKind::aborted,
              "preparing the corpus was stopped; the same command goes on with it");
}

bool same_sources(const std::vector<CorpusManifest::SourceEntry>& prepared,
                  const std::vector<Source>& found) {
  const auto same_file = [](const CorpusManifest::SourceEntry& entry, const Source& source) {
    return entry.source.path == source.path && entry.source.bytes == source.bytes &&
           entry.source.part == source.part;
  };
  if (!std::equal(prepared.begin(), prepared.end(), found.begin(), found.end(), same_file))
    return false;
  for (std::size_t i = 0; i < found.size(); ++i) {
    if (prepared[i].source.modified_ns == found[i].modified_ns) continue;
    const auto sha256 = sha256_of_file(found[i].path);
    if (!sha256 || *sha256 != prepared[i].sha256) return false;
  }
  return true;
}

Preparation::Preparation(const PrepareOptions& options, Stages& stages, std::vector<Source> sources,
                         std::string settings, std::string chat_settings)
    : options_(options),
      stages_(stages),
      sources_(std::move(sources)),
      tokenizer_(options.corpus.tokenizer),
      rule_(split_rule({}, options.validation_fraction)) {
  manifest_.settings = std::move(settings);
  manifest_.chat_settings = std::move(chat_settings);
  manifest_.date = options.corpus.date;
}

Result<void> Preparation::run() {
  TESON_TRY(const bool resumed, resume());
  if (!resumed) {
    if (auto begun = begin_anew(); !begun) {
      (void)remove_file(options_.folder / documents_file);
      return begun;
    }
  }
  stages_.begin(PrepareStage::encoding, manifest_.counts.bytes);
  frequency_.assign(tokenizer_->vocabulary_size(), 0);
  manifest_.train_parts.assign(options_.corpus.sources.size(), 0);
  if (const std::size_t entries = options_.corpus.validation.size(); entries > 1)
    manifest_.validation_parts.assign(entries, 0);
  TESON_TRY_VOID(encode(true));
  TESON_TRY(origins_, OriginWriter::make(options_.folder));
  TESON_TRY_VOID(encode(false));
  TESON_TRY_VOID(origins_.finish());
  if (std::all_of(frequency_.begin(), frequency_.end(), [](auto count) { return count == 0; })) {
    return fail(ErrorKind::invalid,
                "there is nothing to learn: no message of the conversations is the assistant's");
  }
  if (manifest_.train.documents > manifest_.train.index.conversations)
    manifest_.findings.stop_tokens.insert(manifest_.end_of_text);
  // Without conversations, the files do not depend on the day.
  if (!manifest_.has_conversations()) manifest_.date.clear();
  manifest_.train_entropy = entropy_of(frequency_);
  TESON_TRY_VOID(write_file_atomic(options_.folder / manifest_file, encode_manifest(manifest_)));
  TESON_TRY_VOID(remove_file(options_.folder / unfinished_file));
  return remove_file(options_.folder / documents_file);
}

Result<bool> Preparation::resume() {
  const fs::path path = options_.folder / unfinished_file;
  if (::access(path.c_str(), F_OK) != 0) return false;
  const auto text = read_file(path, manifest_bytes_max);
  auto found = text ? decode_manifest(*text, path.string()) : fail(text.error());
  if (!found || found->settings != manifest_.settings ||
      found->chat_settings != manifest_.chat_settings || !same_sources(found->sources, sources_))
    return false;
  auto tokenizer = Tokenizer::load(options_.folder / tokenizer_file, {found->end_of_text});
  if (!tokenizer || tokenizer->fingerprint() != found->tokenizer) return false;
  const CorpusCounts& counts = found->counts;
  auto spool = Spool::open(options_.folder / documents_file,
                           counts.bytes + Spool::head_bytes * counts.documents);
  if (!spool) return false;
  manifest_ = std::move(*found);
  tokenizer_ = std::move(*tokenizer);
  spool_ = std::move(*spool);
  stages_.begin(PrepareStage::reading, manifest_.counts.bytes);
  TESON_TRY_VOID(spool_->for_each([&](const Spool::Document& document) {
    add(document);
    return stages_.advance(document.bytes.size());
  }));
  TESON_TRY_VOID(choose_split());
  return true;
}

Result<void> Preparation::begin_anew() {
  // First, since it speaks of the documents that are now replaced.
  TESON_TRY_VOID(remove_file(options_.folder / unfinished_file));
  TESON_TRY(spool_, Spool::make(options_.folder / documents_file));
  TESON_TRY_VOID(read());
  if (!tokenizer_) {
    TESON_TRY(tokenizer_, learn());
  }
  manifest_.tokenizer = tokenizer_->fingerprint();
  manifest_.end_of_text = tokenizer_->bytes_of(tokenizer_->end_of_text());
  manifest_.vocabulary = tokenizer_->vocabulary_size();
  TESON_TRY_VOID(spool_->finish());
  TESON_TRY_VOID(remove_old_files());
  TESON_TRY_VOID(write_file_atomic(options_.folder / tokenizer_file, tokenizer_->json()));
  return write_file_atomic(options_.folder / unfinished_file, encode_manifest(manifest_));
}

Result<void> Preparation::remove_old_files() const {
  // The manifest first, durably: without it the rest is nothing.
  TESON_TRY_VOID(remove_file(options_.folder / manifest_file));
  TESON_TRY_VOID(sync_folder(options_.folder));
  std::error_code code;
  std::vector<fs::path> stale;
  for (fs::directory_iterator at(options_.folder, code); !code && at != fs::directory_iterator();
       at.increment(code)) {
    const std::string name = at->path().filename().string();
    const bool shard = (name.starts_with("train-") || name.starts_with("validation-")) &&
                       name.ends_with(shard_suffix);
    bool torn = name.starts_with(train_index_file) || name.starts_with(validation_index_file);
    for (const char* file : {manifest_file, tokenizer_file, unfinished_file})
      torn = torn || name.starts_with(std::string(file) + ".tmp-");
    if (shard || torn) stale.push_back(at->path());
  }
  if (code) return fail_errno("list", options_.folder, code.value());
  for (const fs::path& path : stale)
    TESON_TRY_VOID(remove_file(path));
  return {};
}

Result<void> Preparation::read() {
  std::uint64_t total = 0;
  for (const Source& source : sources_)
    total += source.path == builtin_tiny ? 0 : source.bytes;
  stages_.begin(PrepareStage::reading, total);
  std::uint64_t told = 0;          // of a source's bytes; a packed one gives more text than it has
  std::optional<SourceKind> kind;  // of the source that is being read
  RecordPlace place;
  const auto take = [&](std::string_view bytes) -> Result<void> {
    const std::size_t number = manifest_.sources.size();
    const Source& source = sources_[number];
    if (!kind) {
      TESON_TRY(kind, recognise(source, options_.corpus));
    }
    const bool is_tokens = kind == SourceKind::tokens;
    const Spool::Document document{
        .bytes = bytes, .part = source.part, .is_tokens = is_tokens, .place = place};
    add(document);
    TESON_TRY_VOID(spool_->append(document));
    const std::uint64_t now = std::min<std::uint64_t>(bytes.size(), source.bytes - told);
    told += now;
    return stages_.advance(now);
  };
  const auto done = [&](const Source& source, const std::string& sha256) {
    manifest_.sources.push_back({source, sha256});
    (void)stages_.advance(source.bytes - told);  // the next document says whether to stop
    told = 0;
    kind.reset();
  };
  TESON_TRY(manifest_.counts,
            read_documents(options_.corpus, sources_, take, done, &manifest_.findings, &place));
  return choose_split();
}

void Preparation::add(const Spool::Document& document) {
  const std::string_view bytes = document.bytes;
  const DocumentHash hash = hash_document(bytes);
  if (rule_.is_validation(hash)) validation_bytes_ += bytes.size();
  hash_max_ = std::max(hash_max_, hash.split);
  masked_ = masked_ || is_masked(document);
}

Result<void> Preparation::choose_split() {
  // With many documents the threshold is not raised, so their sizes need not be held in memory.
  const double share = options_.validation_fraction * static_cast<double>(manifest_.counts.bytes);
  if (static_cast<double>(validation_bytes_) >= 0.51 * share) {
    rule_.threshold = std::min(rule_.threshold, hash_max_);
    return {};
  }
  std::vector<DocumentSize> sizes;
  TESON_TRY_VOID(spool_->for_each([&](const Spool::Document& document) {
    sizes.push_back({hash_document(document.bytes), document.bytes.size()});
    return stages_.advance(0);
  }));
  rule_ = split_rule(std::move(sizes), options_.validation_fraction);
  return {};
}

Result<void> Preparation::for_each(
    const std::function<Result<void>(const Spool::Document&, DocumentHash hash, bool validation)>&
        take) {
  return spool_->for_each([&](const Spool::Document& document) -> Result<void> {
    const DocumentHash hash = hash_document(document.bytes);
    if (document.part >= options_.corpus.sources.size()) return take(document, hash, true);
    if (manifest_.counts.documents > 1 || options_.validation_fraction == 0 || is_masked(document))
      return take(document, hash, rule_.is_validation(hash));
    const std::string_view bytes = document.bytes;
    const std::size_t cut =
        document.is_tokens
            ? sizeof(TokenId) * static_cast<std::size_t>(static_cast<double>(bytes.size() / 4) *
                                                         (1 - options_.validation_fraction))
            : split_point(bytes, options_.validation_fraction);
    Spool::Document part = document;
    part.bytes = bytes.substr(0, cut);
    if (cut > 0) TESON_TRY_VOID(take(part, hash, false));
    part.bytes = bytes.substr(cut);
    return part.bytes.empty() ? Result<void>{} : take(part, hash, true);
  });
}

Result<Tokenizer> Preparation::learn() {
  stages_.begin(PrepareStage::counting, manifest_.counts.bytes);
  const double share =
      static_cast<double>(options_.learn_bytes_max) / static_cast<double>(manifest_.counts.bytes);
  std::vector<BpeLearner> learners;
  OrderedWork work(options_.corpus.threads);
  for (std::size_t thread = 0; thread < work.threads(); ++thread)
    learners.emplace_back();
  std::vector<std::string> texts;
  std::size_t bytes = 0;
  const auto hand_on = [&] {
    bytes = 0;
    return work.add([texts = std::exchange(texts, {}), &learners](std::size_t thread) {
      for (const std::string& text : texts)
        learners[thread].add(text);
      return Result<void>{};
    });
  };
  const auto take = [&](const Spool::Document& document, DocumentHash hash,
                        bool validation) -> Result<void> {
    TESON_TRY_VOID(stages_.advance(document.bytes.size()));
    const double place = std::ldexp(static_cast<double>(hash.other), -64);
    if (validation || (share < 1 && place >= share)) return {};
    if (is_masked(document)) {
      for (std::string& text : unmarked_texts(document.bytes))
        texts.push_back(std::move(text));
    } else {
      texts.emplace_back(document.bytes);
    }
    bytes += document.bytes.size();
    return bytes < batch_bytes ? Result<void>{} : hand_on();
  };
  TESON_TRY_VOID(for_each(take));
  TESON_TRY_VOID(hand_on());
  TESON_TRY_VOID(work.finish());
  while (learners.size() > 1) {
    learners[0].merge(std::move(learners.back()));
    learners.pop_back();
  }
  stages_.begin(PrepareStage::learning);
  const auto progress = [&](const LearnProgress& now) {
    stages_.report({PrepareStage::learning, now.merges_done, now.merges_planned});
    return !stages_.stop().stop_requested();
  };
  return learners[0].learn(options_.vocabulary_size, progress,
                           masked_ || options_.corpus.parse_special_tokens
                               ? std::span(turn_names)
                               : std::span<const std::string_view>());
}

Result<Preparation::Progress> Preparation::count_finished(const std::vector<ShardEntry>& finished,
                                                          bool validation) {
  if (finished.empty()) return Progress{};
  std::vector<RecordPlace> places;  // of the documents of this split
  TESON_TRY_VOID(for_each([&](const Spool::Document& document, DocumentHash, bool to_validation) {
    if (to_validation == validation) places.push_back(document.place);
    return stages_.advance(0);
  }));
  TESON_TRY(const auto stream,
            TokenStream::open(options_.folder, finished, tokenizer_->fingerprint()));
  Progress done;
  std::vector<std::int64_t> tokens;
  for (std::uint64_t at = 0; at < stream.size(); at += tokens.size()) {
    tokens.resize(std::min<std::uint64_t>(batch_bytes, stream.size() - at));
    TESON_TRY_VOID(stream.read(at, tokens));
    for (std::uint64_t offset = at; const std::int64_t token : tokens) {
      if (done.documents >= places.size()) {
        return fail(ErrorKind::invalid,
                    fmt::format("the token shards in '{}' are of another corpus: remove them",
                                options_.folder.string()));
      }
      const RecordPlace& place = places[done.documents];
      count_in_part(sources_[place.source].part, 1, validation);
      if (!validation) {
        if (token >= 0) ++frequency_[static_cast<std::size_t>(token)];
        if (done.tokens == 0) TESON_TRY_VOID(origins_.append({offset, place}));
      }
      ++offset;
      ++done.tokens;
      // It stands after each document, and nowhere else.
      if (std::max(token, ~token) != static_cast<std::int64_t>(tokenizer_->end_of_text())) continue;
      ++done.documents;
      done.tokens = 0;
    }
  }
  return done;
}

Result<void> Preparation::encode_text(std::string_view text, Encoder& encoder,
                                      std::vector<TokenId>& tokens) const {
  const Tokenizer& tokenizer = *tokenizer_;
  TESON_TRY_VOID(
      options_.corpus.parse_special_tokens
          ? encode_marked_text(mark_special_tokens(text, tokenizer), tokenizer, encoder, tokens)
          : encoder.encode(text, tokens));
  if (tokens.empty()) return {};
  // The text may have spelled out its own first and last token.
  const TokenId end = tokenizer.end_of_text(), begin = tokenizer.begin_of_text().value_or(end);
  if (begin != end && tokens.front() != begin) tokens.insert(tokens.begin(), begin);
  if (tokens.back() == end) tokens.pop_back();
  return {};
}

void Preparation::count_in_part(std::uint32_t part, std::uint64_t tokens, bool validation) {
  if (!validation) {
    manifest_.train_parts[part] += tokens;
  } else if (!manifest_.validation_parts.empty()) {
    manifest_.validation_parts.at(part - manifest_.train_parts.size()) += tokens;
  }
}

void Preparation::count(const Batch::Piece& piece, std::span<const TokenId> tokens,
                        bool validation) {
  const auto is_learned = [](TokenId token) { return token < masked_bit; };
  std::uint64_t& written = (validation ? manifest_.validation : manifest_.train).tokens;
  if (piece.is_marked && !tokens.empty()) {
    const auto target = std::find_if(tokens.begin() + 1, tokens.end(), is_learned);
    index_.push_back({written, static_cast<std::uint32_t>(tokens.size()),
                      static_cast<std::uint32_t>(target - tokens.begin())});
  }
  written += tokens.size();
  count_in_part(piece.part, tokens.size(), validation);
  if (validation) return;
  for (const TokenId token : tokens) {
    if (is_learned(token)) ++frequency_[token];
  }
}

Result<void> Preparation::encode_batch(Batch& batch, Encoder& encoder) const {
  std::size_t begin = 0;
  for (const Batch::Piece& piece : batch.pieces) {
    const std::string_view bytes = std::string_view(batch.bytes).substr(begin, piece.end - begin);
    begin = piece.end;
    std::vector<TokenId>& tokens = batch.tokens.emplace_back();
    if (piece.is_tokens) {
      tokens.resize(bytes.size() / sizeof(TokenId));
      std::memcpy(tokens.data(), bytes.data(), bytes.size());
    } else if (piece.is_marked) {
      TESON_TRY_VOID(encode_marked_text(bytes, *tokenizer_, encoder, tokens));
      continue;
    } else {
      TESON_TRY_VOID(encode_text(bytes, encoder, tokens));
    }
    tokens.push_back(tokenizer_->end_of_text());
  }
  return {};
}

Result<void> Preparation::encode(bool validation) {
  const std::string name = validation ? "validation" : "train";
  CorpusManifest::SplitEntry& split = validation ? manifest_.validation : manifest_.train;
  // Finished shards tell how far it got only if end-of-text tokens count the documents.
  std::vector<ShardEntry> finished;
  const bool by_library = tokenizer_->needs_library();  // its unknown token may be the end of text
  if (!masked_ && !options_.corpus.parse_special_tokens && !by_library)
    finished = finished_shards(options_.folder, name, tokenizer_->fingerprint());
  for (const ShardEntry& shard : finished)
    split.tokens += shard.tokens;
  TESON_TRY(Progress done, count_finished(finished, validation));
  ShardWriter writer(options_.folder, name, *tokenizer_, masked_, options_.shard_tokens_max,
                     std::move(finished));
  std::vector<Encoder> encoders;
  const std::size_t cores = std::thread::hardware_concurrency();
  OrderedWork work(by_library ? std::min(cores, library_processes_max) : options_.corpus.threads);
  for (std::size_t thread = 0; thread < work.threads(); ++thread)
    encoders.emplace_back(*tokenizer_, options_.corpus.python, stages_.stop());

  const auto write = [&](const Batch& batch) -> Result<void> {
    for (std::size_t i = 0; i < batch.pieces.size(); ++i) {
      // Of the first document the shards may have some already.
      if (!validation && done.tokens == 0)
        TESON_TRY_VOID(origins_.append({split.tokens, batch.pieces[i].place}));
      const auto tokens = std::span(batch.tokens[i]).subspan(std::exchange(done.tokens, 0));
      TESON_TRY_VOID(writer.append(tokens));
      count(batch.pieces[i], tokens, validation);
    }
    return {};
  };
  auto batch = std::make_shared<Batch>();
  const auto hand_on = [&] {
    const auto now = std::exchange(batch, std::make_shared<Batch>());
    return work.add(
        [this, now, &encoders](std::size_t thread) { return encode_batch(*now, encoders[thread]); },
        [&write, now] { return write(*now); });
  };
  const auto take = [&](const Spool::Document& document, DocumentHash,
                        bool to_validation) -> Result<void> {
    if (to_validation != validation) return {};
    split.bytes += document.bytes.size();
    TESON_TRY_VOID(stages_.advance(document.bytes.size()));
    if (split.documents++ < done.documents) return {};
    batch->bytes += document.bytes;
    batch->pieces.push_back({batch->bytes.size(), document.part, document.is_tokens,
                             !document.is_tokens && is_marked_text(document.bytes),
                             document.place});
    return batch->bytes.size() < batch_bytes ? Result<void>{} : hand_on();
  };
  TESON_TRY_VOID(for_each(take));
  TESON_TRY_VOID(hand_on());
  TESON_TRY_VOID(work.finish());
  TESON_TRY(split.shards, writer.finish());
  const char* const index_file = validation ? validation_index_file : train_index_file;
  TESON_TRY(split.index, write_index(options_.folder / index_file, std::exchange(index_, {})));
  return {};
}

}  // namespace teson::data
