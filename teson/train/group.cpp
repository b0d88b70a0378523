#include "teson/train/group.h"

#include <algorithm>
#include <cstdint>

namespace teson::train {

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
  TESON_TRY(const auto sizes, all_gather(own.size()));
  std::vector<std::size_t> cuts{0};
  for (const std::size_t size : sizes)
    cuts.push_back(cuts.back() + size);
  TESON_TRY(const auto all, concatenate(std::vector<char>(own.begin(), own.end()), cuts));
  std::vector<std::string> texts;
  for (std::size_t rank = 0; rank < sizes.size(); ++rank)
    texts.emplace_back(all.data() + cuts[rank], sizes[rank]);
  return texts;
}

Result<void> Group::broadcast(std::string& bytes) const {
  std::uint64_t size = bytes.size();
  TESON_TRY_VOID(ranks_->broadcast(std::as_writable_bytes(std::span(&size, 1)), 0).wait());
  bytes.resize(size);
  return ranks_->broadcast(std::as_writable_bytes(std::span(bytes)), 0).wait();
}

}  // namespace teson::train
