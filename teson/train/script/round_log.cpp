#include "teson/train/script/round_log.h"

#include <algorithm>
#include <span>
#include <utility>

#include "teson/base/check.h"

namespace teson::train {

void RoundLog::reset(std::uint64_t passed) {
  first_ = passed_ = passed;
  entries_.clear();
}

const RoundLog::Entry* RoundLog::next() const {
  return passed_ - first_ < entries_.size() ? &entries_[passed_ - first_] : nullptr;
}

void RoundLog::add(Entry entry) {
  entries_.push_back(std::move(entry));
  ++passed_;
}

Result<void> RoundLog::reconcile(const Group& group, comm::Communicator& column,
                                 const net::Cipher& cipher, const OnProgress& on_progress) {
  const std::uint64_t own_end = first_ + entries_.size();
  TESON_TRY(const auto ends, group.from_leaders(column, own_end));
  const std::uint64_t from = std::ranges::min(ends);
  const auto source = std::ranges::max_element(ends);
  if (from == *source) return {};
  TESON_CHECK(first_ <= from, first_, from);
  const auto rank = source - ends.begin();
  const std::size_t held = own_end - from;  // of the rounds that any worker has missed
  std::vector<std::pair<std::uint64_t, Values>> missed;
  if (rank == column.rank()) {
    for (const Entry& entry : std::span(entries_).last(held))
      missed.emplace_back(entry.claims, *entry.values);
  }
  TESON_TRY(auto texts,
            group.texts_from_leaders(column, cipher.encrypt(net::encode(missed)), on_progress));
  TESON_TRY(const auto text, cipher.decrypt(std::move(texts[static_cast<std::size_t>(rank)])));
  TESON_TRY(missed, net::decode<decltype(missed)>(text));
  for (auto& [claims, values] : std::span(missed).subspan(held))
    entries_.push_back({claims, share(std::move(values))});
  return {};
}

}  // namespace teson::train
