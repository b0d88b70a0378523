#include "teson/data/sample_text.h"

#include <algorithm>
#include <utility>
#include <vector>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/console/terminal_text.h"

namespace teson::data {
namespace {

constexpr std::int64_t ignored_label = -100;

TokenId id_at(const Batch& row, std::size_t i) {
  return static_cast<TokenId>(std::max(row.tokens[i], ~row.tokens[i]));
}

bool is_target(const Batch& row, std::size_t i) {
  return i > 0 && row.tokens[i] >= 0;
}

}  // namespace

std::string sample_text(const Batch& row, const Tokenizer& tokenizer) {
  std::size_t end = row.width;
  while (end > 0 && row.tokens[end - 1] == ~std::int64_t{tokenizer.end_of_text()})
    --end;
  console::ShownText shown;
  std::string text;
  bool learns = false;
  const auto set_learns = [&](bool now) {
    if (std::exchange(learns, now) != now) text += now ? "⟦" : "⟧";
  };
  const auto end_document = [&] {
    text += shown.finish();
    set_learns(false);
    if (!text.ends_with('\n')) text += '\n';
  };
  for (std::size_t i = 0; i < end; ++i) {
    if (i > 0 && !row.positions.empty() && row.positions[i] == 0) {
      end_document();
      text += "--- next document\n";
    }
    set_learns(is_target(row, i));
    const std::string_view bytes = tokenizer.bytes_of(id_at(row, i));
    const bool is_special = tokenizer.special(bytes) == id_at(row, i);
    text += is_special ? shown.add(fmt::format("‹{}›", bytes)) : shown.add(bytes);
  }
  end_document();
  if (end < row.width) text += fmt::format("--- padding: {}\n", row.width - end);
  return text;
}

std::string sample_json(const Batch& row) {
  std::vector<std::int64_t> ids, labels, positions;
  for (std::size_t i = 0; i < row.width; ++i) {
    ids.push_back(id_at(row, i));
    labels.push_back(is_target(row, i) ? row.tokens[i] : ignored_label);
    positions.push_back(row.positions.empty() ? static_cast<std::int64_t>(i) : row.positions[i]);
  }
  return fmt::format("{{\"input_ids\": {}, \"labels\": {}, \"position_ids\": {}}}\n", ids, labels,
                     positions);
}

}  // namespace teson::data
