#include "teson/job/skipped_batches.h"

#include <algorithm>
#include <charconv>
#include <iterator>
#include <string_view>

#include "teson/console/terminal_text.h"

namespace teson::job {
namespace {

constexpr std::int64_t batch_number_max = 1'000'000'000;

// Returns 0 for a text that is no batch number.
std::int64_t batch_number(std::string_view text) {
  std::int64_t number = 0;
  const char* const end = text.data() + text.size();
  const bool is_number = std::from_chars(text.data(), end, number).ptr == end;
  return is_number && number <= batch_number_max ? number : 0;
}

}  // namespace

Result<SkippedBatches> SkippedBatches::parse(const std::vector<std::string>& entries) {
  SkippedBatches batches;
  std::int64_t previous = 0;
  std::int64_t skipped = 0;
  for (const std::string& entry : entries) {
    const std::size_t dash = entry.find('-');
    const std::int64_t first = batch_number(entry.substr(0, dash));
    const std::int64_t last =
        dash == std::string::npos ? first : batch_number(entry.substr(dash + 1));
    if (first <= previous || last < first) {
      return fail(ErrorKind::invalid,
                  "expected a list like [\"5\", \"10-20\"], ascending, from {} to {}, found \"{}\"",
                  previous + 1, batch_number_max, console::printable(entry));
    }
    const std::int64_t step = first - skipped;
    skipped += last - first + 1;
    batches.gaps_.push_back({step, skipped});
    previous = last;
  }
  return batches;
}

std::int64_t SkippedBatches::batch_of(std::int64_t step) const {
  const auto later = std::ranges::upper_bound(gaps_, step, {}, &Gap::step);
  return step + (later == gaps_.begin() ? 0 : std::prev(later)->skipped);
}

bool SkippedBatches::agrees_until(std::int64_t step, const SkippedBatches& other) const {
  const auto agrees = [&](const Gap& gap) {
    return gap.step > step || batch_of(gap.step) == other.batch_of(gap.step);
  };
  return std::ranges::all_of(gaps_, agrees) && std::ranges::all_of(other.gaps_, agrees);
}

}  // namespace teson::job
