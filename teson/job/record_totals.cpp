#include "teson/job/record_totals.h"

#include <algorithm>
#include <cmath>
#include <span>
#include <string>
#include <utility>

#include <fcntl.h>

#include "teson/base/file.h"
#include "teson/base/hash.h"
#include "teson/base/random.h"
#include "teson/base/read_at.h"
#include "teson/job/origin.h"
#include "teson/net/codec.h"

namespace teson::job {
namespace {

constexpr const char* totals_file = "record_totals";
constexpr std::uint64_t totals_format = 1;
constexpr std::uint64_t compared_bytes_max = 256U << 10;

std::uint64_t digest_before(const std::filesystem::path& path, std::uint64_t offset) {
  std::vector<std::byte> bytes(std::min(offset, compared_bytes_max));
  if (const auto file = open_file(path, O_RDONLY))
    (void)read_at(file->get(), offset - bytes.size(), bytes, path);
  return hash64(std::span<const std::byte>(bytes));
}

}  // namespace

RecordTotals::RecordTotals(RunPaths paths, const Config& config)
    : paths_(std::move(paths)),
      plan_{.lanes = is_script(config) ? 0 : config.batch.lanes,
            .samples_per_lane = std::int64_t{config.batch.microbatches} * config.batch.sequences,
            .inherited_steps = read_origin(paths_).value_or(Origin()).step} {
  const auto kept = net::decode<std::pair<std::uint64_t, std::string>>(
      read_file(paths_.dir / totals_file).value_or(""));
  if (kept && kept->first == seal(kept->second))
    totals_ = net::decode<Totals>(kept->second).value_or(Totals());
}

std::uint64_t RecordTotals::seal(std::string_view bytes) const {
  return hash64(bytes, mix({totals_format, static_cast<std::uint64_t>(plan_.lanes),
                            static_cast<std::uint64_t>(plan_.samples_per_lane)}));
}

Result<void> RecordTotals::add_step(std::string_view line) {
  TESON_TRY(const StepRecord step, parse_step_record(line));
  if (step.step >= totals_.furthest_step) {
    totals_.furthest_step = step.step;
    totals_.furthest_tokens = step.tokens;
  }
  set_step(totals_.skipped, step.step, step.skipped);
  const Loss loss{step.step, std::isfinite(step.loss) ? std::optional(step.loss) : std::nullopt};
  if (loss.value && (!totals_.first.value || step.step <= totals_.first.step)) totals_.first = loss;
  if (!loss.value && !step.skipped && !step.has_diverged()) return {};
  totals_.latest = loss;
  if (step.step >= totals_.furthest.step) totals_.furthest = loss;
  return {};
}

Result<void> RecordTotals::update() {
  Position &metrics = totals_.metrics, &ledger = totals_.ledger;
  if (digest_before(paths_.metrics(), metrics.offset) != metrics.digest ||
      digest_before(paths_.ledger(), ledger.offset) != ledger.digest)
    totals_ = {};
  TESON_TRY_VOID(read_new_lines(paths_.metrics(), metrics.offset,
                                std::bind_front(&RecordTotals::add_step, this)));
  TESON_TRY_VOID(read_new_lines(paths_.ledger(), ledger.offset, [this](std::string_view text) {
    return parse_ledger_line(text).map(
        [this](const auto& line) { totals_.lanes.add(line, plan_); });
  }));
  metrics.digest = digest_before(paths_.metrics(), metrics.offset);
  ledger.digest = digest_before(paths_.ledger(), ledger.offset);
  const std::string bytes = net::encode(totals_);
  // Without the cache, the next session only takes longer.
  if (metrics.offset + ledger.offset > compared_bytes_max)
    (void)write_file_atomic(paths_.dir / totals_file, net::encode(std::pair(seal(bytes), bytes)));
  return {};
}

LedgerCheck RecordTotals::sum_up(Summary& summary) const {
  // Later steps are of a history that was lost.
  const Loss& last = totals_.furthest.step <= summary.steps ? totals_.furthest : totals_.latest;
  if (totals_.first.step <= summary.steps) summary.loss_first = totals_.first.value;
  if (last.step > 0 && last.step <= summary.steps)
    summary.loss_last = last.value.value_or(std::nan(""));
  summary.steps_skipped = count_steps(totals_.skipped, summary.steps);
  LedgerPlan plan = plan_;
  plan.steps = summary.steps;
  return totals_.lanes.check(plan);
}

}  // namespace teson::job
