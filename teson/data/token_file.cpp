#include "teson/data/token_file.h"

#include <cstring>
#include <optional>

#include <fmt/format.h>

#include "teson/base/little_endian.h"
#include "teson/data/byte_reader.h"
#include "teson/data/megatron_index.h"

namespace teson::data {
namespace {

constexpr std::size_t header_bytes = 1024;

struct Layout {
  std::size_t token_bytes = 2;
  std::optional<std::uint64_t> tokens;  ///< as the header says
};

/// Of llm.c's header; nothing for a file without one.
std::optional<Layout> read_header(std::string_view bytes) {
  if (bytes.size() < header_bytes) return std::nullopt;
  const auto number = [&](std::size_t at) {
    return get_number<std::uint32_t>(std::as_bytes(std::span(bytes)), at * 4);
  };
  if (number(0) == 20240520 && number(1) == 1) return Layout{2, number(2)};  // GPT-2's tokens
  if (number(0) == 20240801 && number(1) == 7) return Layout{4, number(2)};  // Llama 3's
  return std::nullopt;
}

std::uint64_t token_at(std::string_view bytes, std::size_t at, std::size_t width) {
  std::uint64_t token = 0;
  std::memcpy(&token, bytes.data() + at, width);
  return token;
}

// For a file without header or index. Two neighbouring tokens, read as one of twice the width, are
// nearly always beyond any vocabulary.
std::size_t guess_token_bytes(std::string_view bytes) {
  constexpr std::size_t tokens_min = 8;
  constexpr std::uint64_t token_max = 1 << 18;
  for (const std::size_t width : {std::size_t{8}, std::size_t{4}}) {
    std::size_t tokens = 0, large = 0;
    for (std::size_t at = 0; at + width <= bytes.size(); at += width, ++tokens)
      large += token_at(bytes, at, width) >= token_max ? 1 : 0;
    if (tokens >= tokens_min && large <= tokens / 1000) return width;
  }
  return 2;
}

// Collects tokens into documents, which end at the end-of-text token and where an index says.
class Documents {
 public:
  Documents(const CorpusOptions& options, const TakeDocument& take)
      : options_(options), take_(take) {}

  Result<std::size_t> use_index_of(const std::string& path) {
    path_ = path;
    TESON_TRY(index_, MegatronIndex::open(MegatronIndex::path_for(path)));
    TESON_TRY(left_, index_->next_document());
    return index_->token_bytes();
  }

  Result<void> add(std::uint32_t token) {
    if (token == options_.end_of_text || document_.size() + 4 > options_.document_bytes_max)
      TESON_TRY_VOID(end());
    if (token != options_.end_of_text) put_number(document_, token);
    if (!index_) return {};
    if (left_ == 0) return mismatch("more");
    if (--left_ > 0) return {};
    TESON_TRY(left_, index_->next_document());
    return end();
  }

  Result<void> finish() { return left_ > 0 ? mismatch("fewer") : end(); }

 private:
  Result<void> end() {
    if (!document_.empty()) TESON_TRY_VOID(take_(document_));
    document_.clear();
    return {};
  }

  Failure mismatch(const char* how) const {
    return fail(
        ErrorKind::invalid,
        fmt::format("'{}' has {} tokens than its .idx lists; copy both files again", path_, how));
  }

  const CorpusOptions& options_;
  const TakeDocument& take_;
  std::string document_, path_;
  std::optional<MegatronIndex> index_;
  std::uint64_t left_ = 0;  // tokens of the index's current document
};

}  // namespace

Result<std::string> read_token_file(const std::string& path, const CorpusOptions& options,
                                    const TakeDocument& take) {
  const auto refuse = [&](const std::string& what) {
    return fail(ErrorKind::invalid, fmt::format("'{}': {}", path, what));
  };
  if (options.vocabulary == 0)
    return refuse("holds tokens: name the tokenizer they were made with (data.tokenizer)");
  TESON_TRY(ByteReader file, ByteReader::open(path));
  std::string bytes;
  std::size_t got = 1;
  while (got > 0 && bytes.size() < header_bytes) {
    TESON_TRY(got, file.read(bytes));
  }
  const auto header = read_header(bytes);
  Layout layout = header.value_or(Layout{});
  Documents documents(options, take);
  if (header) {
    bytes.erase(0, header_bytes);
  } else if (MegatronIndex::exists_for(path)) {
    TESON_TRY(layout.token_bytes, documents.use_index_of(path));
  } else {
    layout.token_bytes = guess_token_bytes(bytes);
  }
  std::uint64_t tokens = 0;
  while (true) {
    std::size_t at = 0;
    for (; at + layout.token_bytes <= bytes.size(); at += layout.token_bytes, ++tokens) {
      const std::uint64_t token = token_at(bytes, at, layout.token_bytes);
      if (token >= options.vocabulary) {
        return refuse(
            fmt::format("token {} is {}, but the tokenizer has {}: it was made with "
                        "another one",
                        tokens, token, options.vocabulary));
      }
      TESON_TRY_VOID(documents.add(static_cast<std::uint32_t>(token)));
    }
    bytes.erase(0, at);
    if (got == 0) break;
    TESON_TRY(got, file.read(bytes));
  }
  TESON_TRY_VOID(documents.finish());
  if (!bytes.empty() || (layout.tokens && *layout.tokens != tokens)) {
    return refuse(
        fmt::format("is cut short or no file of tokens: expected {} tokens, found {} and "
                    "{} bytes",
                    layout.tokens.value_or(tokens + 1), tokens, bytes.size()));
  }
  return file.sha256();
}

}  // namespace teson::data
