#pragma once

#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <stop_token>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "teson/base/error.h"

namespace teson::data {

using TokenId = std::uint32_t;
/// Set in a token that is read, but that no model learns to predict: see Batch.
inline constexpr TokenId masked_bit = TokenId{1} << 31;
using Merge = std::pair<TokenId, TokenId>;  ///< left token, right token

inline constexpr std::string_view end_of_text_name = "<|endoftext|>";
/// Bounds of a vocabulary, for learning and for loading.
inline constexpr std::size_t vocabulary_max = 1 << 20;
inline constexpr std::size_t token_bytes_max = 256;  ///< of tokens that are learned

/// How text is cut before merges are learned, the pattern of GPT-4 and Llama 3.
extern const char* const split_pattern;

class LibraryTokenizer;
struct TokenizerTables;

struct SpecialToken {
  std::string name;
  bool strips_left = false, strips_right = false;  ///< it absorbs white space on that side
};

/// Names of special tokens to end documents with, tried before and after the usual ones.
struct EndOfText {
  std::string preferred, fallback;
};

/// A byte-pair tokenizer (Sennrich et al. 2016) over bytes as in GPT-2, or over characters as in
/// SentencePiece (Kudo and Richardson 2018), as a Hugging Face tokenizer.json describes it:
/// docs/formats/tokens.md, section "Tokenizer". Of any other tokenizer.json it holds the
/// vocabulary, and leaves encoding to a LibraryTokenizer. Immutable; copies share their tables.
/// Threads: any.
class Tokenizer {
 public:
  /// Token b is the byte b (b < 256), token 256 + i is the i-th merge's left token followed by its
  /// right one, the last is end_of_text_name. Text is cut along split_pattern. Merges must name
  /// tokens before them, and make each only once (checked). `more_special`: names of special tokens
  /// after that.
  static Tokenizer from_merges(std::span<const Merge> merges,
                               std::span<const std::string_view> more_special = {});
  /// Reads a tokenizer.json. `invalid`, naming `name`, for what is damaged. Leaves aside what bears
  /// on no token of a text: decoder, truncation, padding, and of post_processor all but BOS and
  /// EOS. `listed`: see add_listed_tokens.
  static Result<Tokenizer> parse(std::string json, std::string_view name, const EndOfText& end = {},
                                 const nlohmann::json* listed = nullptr);
  /// `path` may be a folder that holds a tokenizer.json.
  static Result<Tokenizer> load(const std::filesystem::path& path, const EndOfText& end = {});

  /// The file it was made from, byte for byte unless tokens were added; one of an earlier form as
  /// it is written today.
  const std::string& json() const;
  /// SHA-256 of json(), hexadecimal, or what an earlier form of the file names: equal fingerprints
  /// encode equally.
  const std::string& fingerprint() const;

  /// Why the `tokenizers` library has to encode; empty if our own BPE does.
  const std::string& why_library() const;
  bool needs_library() const { return !why_library().empty(); }
  bool is_bpe() const;

  /// The largest id and one more.
  std::size_t vocabulary_size() const;
  /// The bytes of a token, an added one's name; empty for a number that is none. id <
  /// vocabulary_size().
  std::string_view bytes_of(TokenId id) const;
  /// Stands after each document: the special token that is called so by the family of the model.
  TokenId end_of_text() const;
  /// The special token of this name.
  std::optional<TokenId> special(std::string_view name) const;
  /// The BOS: the token that the post_processor puts before a text, if any.
  std::optional<TokenId> begin_of_text() const;
  const std::vector<SpecialToken>& special_tokens() const;
  /// The first name of a special token in `text`, as a view into it; empty if there is none.
  std::string_view find_special(std::string_view text) const;

  /// See Encoder::encode. Makes an Encoder for the call: keep one for many texts.
  Result<std::vector<TokenId>> encode(std::string_view text) const;
  /// The bytes, added tokens by name. Gives back what was encoded, but for what a normalizer
  /// changed and a space that was put before it. `invalid` for an id outside the vocabulary.
  Result<std::string> decode(std::span<const TokenId> ids) const;

 private:
  friend class Encoder;
  explicit Tokenizer(std::shared_ptr<const TokenizerTables> tables) : tables_(std::move(tables)) {}
  std::shared_ptr<const TokenizerTables> tables_;
};

/// What stands before a text. Some tokenizers, such as that of Llama 2, put a space before a text,
/// but not before one that goes on.
enum class Before : std::uint8_t { nothing, special_token, text };

/// Encodes many texts; remembers pieces it met, in a few MiB. Movable; one thread at a time.
class Encoder {
 public:
  /// `python` and `stop` are for a tokenizer that needs the library: see PythonHelper.
  explicit Encoder(Tokenizer tokenizer, std::string python = {}, std::stop_token stop = {});
  Encoder(Encoder&&) noexcept;
  Encoder& operator=(Encoder&&) noexcept;
  ~Encoder();
  /// Appends the tokens of `text`, the same that Hugging Face's `tokenizers` gives with
  /// encode_special_tokens: the names of special tokens are ordinary text, so no text can forge
  /// one. What is not UTF-8 is encoded byte for byte, and the text between as texts of their own.
  /// `failed`: see Pattern; never with a tokenizer that was learned.
  Result<void> encode(std::string_view text, std::vector<TokenId>& ids,
                      Before before = Before::nothing);
  /// Null unless the tokenizer needs the library, which takes whole texts and ignores `before`.
  LibraryTokenizer* library();

 private:
  struct State;
  std::unique_ptr<State> state_;
};

struct LearnProgress {
  std::size_t merges_done = 0;
  std::size_t merges_planned = 0;
};

/// Learns merges from text. Counts pieces as texts are added, so memory follows the number of
/// distinct pieces, not the size of the text. Movable; one thread at a time.
class BpeLearner {
 public:
  BpeLearner();
  BpeLearner(BpeLearner&&) noexcept;
  BpeLearner& operator=(BpeLearner&&) noexcept;
  ~BpeLearner();
  /// Valid UTF-8.
  void add(std::string_view text);
  /// Merges until there are `vocabulary_size` tokens, 256 bytes and special ones included, or no
  /// pair occurs twice any more: then the vocabulary is smaller. Each time the most frequent pair;
  /// among equals the one with the smallest left token, then the smallest right one. A pair whose
  /// bytes are a token already, or longer than token_bytes_max, is never merged. So the result
  /// depends on the counts of pieces alone, not on the order of texts. `progress` is asked about
  /// every hundredth merge, false stops with `aborted`.
  /// `more_special`: see Tokenizer::from_merges.
  Result<Tokenizer> learn(std::size_t vocabulary_size,
                          const std::function<bool(const LearnProgress&)>& progress = {},
                          std::span<const std::string_view> more_special = {}) const;
  /// Takes over what another has counted.
  void merge(BpeLearner other);

 private:
  struct State;
  std::unique_ptr<State> state_;
};

}  // namespace teson::data
