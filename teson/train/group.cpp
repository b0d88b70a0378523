#include "teson/train/group.h"

#include <algorithm>
#include <array>
#include <cstdint>

namespace teson::train {

namespace {

constexpr std::size_t text_bytes_at_once = std::size_t{4} << 20;

// Unlike an all-gather, this needs no buffer beside the text.
Result<void> broadcast_text(comm::Communicator& ranks, std::span<char> text, int root,
                            const std::function<void()>& on_progress) {
  for (std::size_t first = 0; first < text.size(); first += text_bytes_at_once) {
    const auto piece = text.subspan(first, std::min(text_bytes_at_once, text.size() - first));
    TESON_TRY_VOID(ranks.broadcast(std::as_writable_bytes(piece), root).wait());
    if (on_progress) on_progress();
  }
  return {};
}

}  // namespace

Result<std::vector<std::string>> gather_texts(comm::Communicator& ranks, std::string own,
                                              const std::function<void()>& on_progress) {
  // The beginning of a text travels with its size, so short texts take only one collective.
  constexpr std::size_t head_bytes = 248;
  struct Head {
    std::size_t size;
    std::array<char, head_bytes> text;
  } own_head{own.size(), {}};
  own.copy(own_head.text.data(), head_bytes);
  TESON_TRY(const auto heads, gather_values(ranks, own_head));
  std::vector<std::size_t> sizes;
  std::vector<std::string> texts;
  for (const Head& head : heads) {
    sizes.push_back(head.size);
    texts.emplace_back(head.text.data(), std::min(head.size, head_bytes));
  }
  const auto is_long = [](std::size_t size) { return size > head_bytes; };
  if (std::ranges::count_if(sizes, is_long) == 1) {
    const auto root = std::ranges::find_if(sizes, is_long) - sizes.begin();
    std::string& text = texts[static_cast<std::size_t>(root)];
    if (root == ranks.rank()) text = std::move(own);
    text.resize(sizes[static_cast<std::size_t>(root)]);
    TESON_TRY_VOID(broadcast_text(ranks, text, static_cast<int>(root), on_progress));
    return texts;
  }
  const std::size_t piece = text_bytes_at_once / sizes.size();
  for (std::size_t first = head_bytes; first < std::ranges::max(sizes); first += piece) {
    std::vector<std::size_t> cuts{0};
    for (const std::size_t size : sizes)
      cuts.push_back(cuts.back() + std::min(piece, size - std::min(size, first)));
    std::string all(cuts.back(), '\0');
    if (first < own.size())
      own.copy(&all[cuts[static_cast<std::size_t>(ranks.rank())]], piece, first);
    TESON_TRY_VOID(ranks.all_gather_shares(std::as_writable_bytes(std::span(all)), cuts).wait());
    for (std::size_t rank = 0; rank < sizes.size(); ++rank)
      texts[rank].append(all, cuts[rank], cuts[rank + 1] - cuts[rank]);
    if (on_progress) on_progress();
  }
  return texts;
}

Result<void> Group::agree(Result<void> own) const {
  if (size() == 1) return own;
  constexpr std::uint8_t well = 0xff;
  const auto kind = own ? well : static_cast<std::uint8_t>(own.error().kind);
  TESON_TRY(const auto kinds, all_gather(kind));
  // What ends a rank goes before what only ends an epoch.
  const auto first = std::ranges::max_element(kinds, {}, [](std::uint8_t of) {
    return of == well ? 0 : is_interruption(static_cast<ErrorKind>(of)) ? 1 : 2;
  });
  if (*first == well) return {};
  TESON_TRY(const auto messages, gather_texts(own ? "" : own.error().message));
  return fail(static_cast<ErrorKind>(*first),
              messages[static_cast<std::size_t>(first - kinds.begin())]);
}

Result<std::vector<std::string>> Group::gather_texts(const std::string& own) const {
  return size() == 1 ? std::vector{own} : train::gather_texts(*ranks_, own);
}

Result<void> Group::broadcast(std::string& bytes) const {
  std::uint64_t size = bytes.size();
  TESON_TRY_VOID(ranks_->broadcast(std::as_writable_bytes(std::span(&size, 1)), 0).wait());
  bytes.resize(size);
  return ranks_->broadcast(std::as_writable_bytes(std::span(bytes)), 0).wait();
}

}  // namespace teson::train
