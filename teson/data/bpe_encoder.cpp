#include <functional>
#include <queue>
#include <unordered_map>

#include "teson/base/utf8.h"
#include "teson/data/bpe.h"
#include "teson/data/bpe_tables.h"
#include "teson/data/byte_text.h"
#include "teson/data/library_tokenizer.h"
#include "teson/data/normal_form.h"
#include "teson/data/pretokenizer.h"

namespace teson::data {
namespace {

constexpr std::size_t cache_pieces_max = 65'536;
constexpr std::size_t cache_piece_bytes_max = 64;

}  // namespace

struct Encoder::State {
  explicit State(Tokenizer with)
      : tokenizer(std::move(with)),
        tables(*tokenizer.tables_),
        pretokenizer(*Pretokenizer::make(tables.patterns)) {}

  struct Range {
    std::uint32_t begin, count;
  };
  struct Node {
    TokenId token;
    std::int32_t previous, next;
  };
  /// A possible merge: its rank above the position of its left part. So the smallest is the
  /// earliest merge, and among equals the leftmost.
  using Candidates = std::priority_queue<std::uint64_t, std::vector<std::uint64_t>, std::greater<>>;

  Tokenizer tokenizer;
  const TokenizerTables& tables;
  Pretokenizer pretokenizer;
  std::optional<LibraryTokenizer> library;
  std::unordered_map<std::string, Range, TextHash, std::equal_to<>> cache;
  std::vector<TokenId> cached_ids;
  std::vector<Node> nodes;
  Candidates candidates;

  const TokenizerTables::Merged* merge_at(std::int32_t at) const {
    const std::int32_t next = nodes[static_cast<std::size_t>(at)].next;
    if (next < 0) return nullptr;
    const auto found = tables.merges.find(pair_key(nodes[static_cast<std::size_t>(at)].token,
                                                   nodes[static_cast<std::size_t>(next)].token));
    return found == tables.merges.end() ? nullptr : &found->second;
  }

  void offer(std::int32_t at) {
    if (at < 0) return;
    if (const auto* merge = merge_at(at))
      candidates.push(pair_key(merge->rank, static_cast<std::uint32_t>(at)));
  }

  /// The tokens that merging begins with: characters where they are tokens, else bytes.
  void set_nodes(std::string_view piece) {
    nodes.clear();
    for (std::size_t at = 0; at < piece.size();) {
      std::size_t bytes = 1;
      const auto byte = static_cast<unsigned char>(piece[at]);
      TokenId token = tables.of_byte[byte];
      if (byte >= 0x80 && !tables.characters.empty()) {
        const std::string_view character =
            piece.substr(at, first_character(piece.substr(at)).bytes);
        if (const auto found = tables.characters.find(character); found != tables.characters.end())
          token = found->second, bytes = character.size();
      }
      const auto number = static_cast<std::int32_t>(nodes.size());
      if (token != no_token) nodes.push_back({token, number - 1, number + 1});
      at += bytes;
    }
    if (!nodes.empty()) nodes.back().next = -1;
  }

  /// Of at least one byte.
  void merge_piece(std::string_view piece, std::vector<TokenId>& ids) {
    set_nodes(piece);
    const auto count = static_cast<std::int32_t>(nodes.size());
    for (std::int32_t at = 0; at < count; ++at)
      offer(at);
    while (!candidates.empty()) {
      const std::uint64_t candidate = candidates.top();
      candidates.pop();
      const auto at = static_cast<std::int32_t>(candidate & UINT32_MAX);
      Node& left = nodes[static_cast<std::size_t>(at)];
      if (left.token == no_token) continue;
      const auto* merge = merge_at(at);
      if (merge == nullptr || merge->rank != candidate >> 32)
        continue;  // its parts have merged otherwise
      Node& right = nodes[static_cast<std::size_t>(left.next)];
      left.token = merge->token;
      left.next = right.next;
      if (right.next >= 0) nodes[static_cast<std::size_t>(right.next)].previous = at;
      right.token = no_token;
      offer(left.previous);
      offer(at);
    }
    for (const Node& node : nodes) {
      if (node.token != no_token) ids.push_back(node.token);
    }
  }

  void encode_new_piece(std::string_view piece, std::vector<TokenId>& ids) {
    const auto whole = tables.whole.find(piece);
    if (whole == tables.whole.end()) return merge_piece(piece, ids);
    ids.push_back(whole->second);
  }

  void encode_piece(std::string_view piece, std::vector<TokenId>& ids) {
    if (piece.size() > cache_piece_bytes_max) return encode_new_piece(piece, ids);
    auto found = cache.find(piece);
    if (found == cache.end()) {
      if (cache.size() >= cache_pieces_max) {
        cache.clear();
        cached_ids.clear();
      }
      const std::size_t begin = cached_ids.size();
      encode_new_piece(piece, cached_ids);
      const Range range{static_cast<std::uint32_t>(begin),
                        static_cast<std::uint32_t>(cached_ids.size() - begin)};
      found = cache.emplace(std::string(piece), range).first;
    }
    const auto begin = cached_ids.begin() + found->second.begin;
    ids.insert(ids.end(), begin, begin + found->second.count);
  }

  bool needs_space(std::string_view text, Before before) const {
    switch (tables.own_space) {
      case OwnSpace::none:
        return false;
      case OwnSpace::always:
        return before != Before::text;
      case OwnSpace::unless_there:
        return before != Before::text && text[0] != ' ';
      case OwnSpace::at_begin:
        return before == Before::nothing && text[0] != ' ';
    }
    return false;
  }

  /// Valid UTF-8. Stage 0 takes out the added tokens that are looked for in the text as it is,
  /// stage 1 those in the normalized text, stage 2 encodes what is left.
  Result<void> encode_from(std::size_t stage, std::string_view text, Before before,
                           std::vector<TokenId>& ids) {
    if (text.empty()) return {};
    std::string changed;
    if (stage == 2) {
      if (tables.marks_spaces) {
        changed = with_spaces(text);
        if (needs_space(changed, before)) changed.insert(0, 1, ' ');
        text = changed;
      }
      return pretokenizer.split(text, [&](std::string_view piece) { encode_piece(piece, ids); });
    }
    if (stage == 1 && tables.compose && compose_characters(text, changed)) text = changed;
    std::size_t at = 0;
    while (const auto found = tables.added[stage].find(text, at)) {
      TESON_TRY_VOID(encode_from(stage + 1, text.substr(at, found->begin - at), before, ids));
      ids.push_back(found->token);
      at = found->end;
      before = Before::special_token;
    }
    return encode_from(stage + 1, text.substr(at), before, ids);
  }
};

Encoder::Encoder(Tokenizer tokenizer, std::string python, std::stop_token stop)
    : state_(std::make_unique<State>(std::move(tokenizer))) {
  if (state_->tokenizer.needs_library())
    state_->library.emplace(state_->tokenizer, std::move(python), std::move(stop));
}
Encoder::Encoder(Encoder&&) noexcept = default;
Encoder& Encoder::operator=(Encoder&&) noexcept = default;
Encoder::~Encoder() = default;

LibraryTokenizer* Encoder::library() {
  return state_->library ? &*state_->library : nullptr;
}

Result<void> Encoder::encode(std::string_view text, std::vector<TokenId>& ids, Before before) {
  if (library() != nullptr) return library()->encode(text, /*is_marked=*/false, ids);
  while (!text.empty()) {
    const std::size_t valid = valid_utf8_prefix(text);
    TESON_TRY_VOID(state_->encode_from(0, text.substr(0, valid), before, ids));
    text.remove_prefix(valid);
    if (text.empty()) break;
    const TokenId token = state_->tables.of_byte[static_cast<unsigned char>(text[0])];
    if (token != no_token) ids.push_back(token);
    text.remove_prefix(1);
  }
  return {};
}

}  // namespace teson::data
