#include "teson/data/marked_text.h"

#include <span>

#include "teson/base/contains.h"
#include "teson/base/lines.h"
#include "teson/base/utf8.h"
#include "teson/data/library_tokenizer.h"

namespace teson::data {
namespace {

std::string without_loss_marks(std::string_view text) {
  std::string plain(text);
  std::erase(plain, loss_mark);
  return plain;
}

// Where the loss marks lie among the bytes of the text's tokens. These differ from the text's own
// bytes if the tokenizer normalizes, adds a space or lacks a byte.
Result<std::vector<std::size_t>> mark_offsets(std::string_view text, Before before,
                                              const Tokenizer& tokenizer, Encoder& encoder) {
  std::vector<std::size_t> offsets;
  std::vector<TokenId> ids;
  std::size_t offset = 0;
  while (contains(text, loss_mark)) {
    const std::string_view part = take_until(text, loss_mark);
    ids.clear();
    TESON_TRY_VOID(encoder.encode(part, ids, before));
    if (!part.empty()) before = Before::text;
    for (const TokenId id : ids)
      offset += tokenizer.bytes_of(id).size();
    offsets.push_back(offset);
  }
  return offsets;
}

// `learns` tells whether the loss is on before the first of the marks.
void mask_tokens(std::span<TokenId> ids, std::span<const std::size_t> marks, bool learns,
                 const Tokenizer& tokenizer) {
  std::size_t begin = 0;
  for (TokenId& id : ids) {
    const std::size_t end = begin + tokenizer.bytes_of(id).size();
    for (; !marks.empty() && marks.front() <= begin; marks = marks.subspan(1))
      learns = !learns;
    const bool switches_inside = !marks.empty() && marks.front() < end;
    if (!learns && !switches_inside) id |= masked_bit;
    begin = end;
  }
}

}  // namespace

std::string mark_special_tokens(std::string_view text, const Tokenizer& tokenizer) {
  std::string marked{marked_text_begins, loss_mark};
  for (auto name = tokenizer.find_special(text); !name.empty();
       name = tokenizer.find_special(text)) {
    const auto begin = static_cast<std::size_t>(name.data() - text.data());
    marked.append(text.substr(0, begin)) += special_mark;
    marked.append(name) += special_mark;
    text.remove_prefix(begin + name.size());
  }
  return marked.append(text);
}

std::vector<std::string> unmarked_texts(std::string_view marked) {
  std::vector<std::string> texts;
  for (marked.remove_prefix(1); !marked.empty(); take_until(marked, special_mark))
    texts.push_back(without_loss_marks(take_until(marked, special_mark)));
  return texts;
}

Result<void> encode_marked_text(std::string_view marked, const Tokenizer& tokenizer,
                                Encoder& encoder, std::vector<TokenId>& ids) {
  if (auto* library = encoder.library()) return library->encode(marked, /*is_marked=*/true, ids);
  marked.remove_prefix(1);
  bool learns = false;
  for (Before before = Before::nothing;; before = Before::special_token) {
    const std::string_view text = take_until(marked, special_mark);
    const std::size_t first = ids.size();
    TESON_TRY_VOID(encoder.encode(without_loss_marks(text), ids, before));
    TESON_TRY(const auto marks, mark_offsets(text, before, tokenizer, encoder));
    mask_tokens(std::span(ids).subspan(first), marks, learns, tokenizer);
    learns = learns != (marks.size() % 2 == 1);
    if (marked.empty()) return {};
    const std::string_view name = take_until(marked, special_mark);
    const auto token = tokenizer.special(name);
    if (!token) {
      return fail(ErrorKind::invalid, "the tokenizer has no special token '{}'", shorten(name, 40));
    }
    ids.push_back(learns ? *token : *token | masked_bit);
  }
}

}  // namespace teson::data
