#include "teson/data/sequences.h"

#include <algorithm>
#include <numeric>
#include <utility>

#include "teson/base/check.h"

namespace teson::data {
namespace {

void mask(std::int64_t& token) {
  token = std::min(token, ~token);
}

}  // namespace

PackingCounts& PackingCounts::operator+=(const PackingCounts& other) {
  conversations += other.conversations;
  truncated += other.truncated;
  dropped += other.dropped;
  longest = std::max(longest, other.longest);
  padding += other.padding;
  return *this;
}

Sequences::Sequences(TokenStream tokens, std::uint64_t begin, std::uint64_t end,
                     std::uint32_t sequence_length, const DocumentLayout& layout)
    : tokens_(std::move(tokens)), length_(sequence_length), layout_(layout) {
  const auto all = std::exchange(layout_.conversations, {});
  const std::span inside(std::ranges::lower_bound(all, begin, {}, &IndexedConversation::begin),
                         std::ranges::lower_bound(all, end, {}, &IndexedConversation::begin));
  begins_.reserve(inside.size());
  lengths_.reserve(inside.size());
  for (const IndexedConversation& conversation : inside) {
    add_text(begin, conversation.begin);
    add_conversation(conversation);
    begin = conversation.begin + conversation.tokens;
  }
  add_text(begin, end);
  packing_ = layout_.shares_rows ? pack(lengths_, length_ + 1) : unpacked(lengths_.size());
  counts_.padding = packing_.rows() * (length_ + 1) -
                    std::accumulate(lengths_.begin(), lengths_.end(), std::uint64_t{0});
}

void Sequences::add_text(std::uint64_t begin, std::uint64_t end) {
  if (begin >= end) return;
  const std::uint64_t windows = (end - begin - 1) / length_;
  if (windows > 0) runs_.push_back({begin, windows_});
  windows_ += windows;
  begin += windows * length_;
  if (layout_.packs && end - begin > 1) add_item(begin, end - begin, true);
}

void Sequences::add_conversation(const IndexedConversation& conversation) {
  ++counts_.conversations;
  counts_.longest = std::max<std::uint64_t>(counts_.longest, conversation.tokens);
  const std::uint32_t kept = std::min(conversation.tokens, length_ + 1);
  if (conversation.first_target >= kept) {
    ++counts_.dropped;
    return;
  }
  if (kept < conversation.tokens) ++counts_.truncated;
  add_item(conversation.begin, kept, false);
}

void Sequences::add_item(std::uint64_t begin, std::uint64_t length, bool is_text) {
  begins_.push_back(begin);
  lengths_.push_back(static_cast<std::uint32_t>(length));
  is_text_.push_back(is_text);
}

Result<void> Sequences::append_tokens(Batch& batch, std::uint64_t begin, std::size_t count,
                                      bool is_text) const {
  batch.tokens.resize(batch.tokens.size() + count);
  const auto tokens = std::span(batch.tokens).last(count);
  TESON_TRY_VOID(tokens_.read(begin, tokens));
  if (!layout_.positions) return {};
  const std::int64_t end = layout_.end_of_text;
  batch.positions.push_back(0);
  for (std::size_t i = 1; i < count; ++i) {
    const bool begins =
        is_text && layout_.masks_text && tokens[layout_.end_is_begin ? i : i - 1] == end;
    // No document predicts the first token of the next.
    if (begins && !layout_.end_is_begin) mask(tokens[i]);
    batch.positions.push_back(begins ? 0 : batch.positions.back() + 1);
  }
  return {};
}

std::vector<TokenRange> Sequences::ranges_of(std::uint64_t index) const {
  if (index < windows_) {
    const TextRun& run =
        *std::prev(std::ranges::upper_bound(runs_, index, {}, &TextRun::first_window));
    const std::uint64_t begin = run.first_token + (index - run.first_window) * length_;
    return {{begin, begin + length_ + 1}};
  }
  std::vector<TokenRange> ranges;
  for (const std::uint32_t item : packing_.row(index - windows_))
    ranges.push_back({begins_[item], begins_[item] + lengths_[item]});
  return ranges;
}

Result<void> Sequences::append_to(Batch& batch, std::uint64_t index) const {
  TESON_CHECK(index < size(), index, size());
  batch.width = length_ + std::size_t{1};
  ++batch.rows;
  if (index < windows_) return append_tokens(batch, ranges_of(index)[0].begin, batch.width, true);
  for (const std::uint32_t item : packing_.row(index - windows_)) {
    const std::size_t first = batch.tokens.size();
    TESON_TRY_VOID(append_tokens(batch, begins_[item], lengths_[item], is_text_[item]));
    mask(batch.tokens[first]);
  }
  for (std::int64_t position = 0; batch.tokens.size() < batch.rows * batch.width; ++position) {
    batch.tokens.push_back(~std::int64_t{layout_.end_of_text});
    if (layout_.positions) batch.positions.push_back(position);
  }
  return {};
}

}  // namespace teson::data
