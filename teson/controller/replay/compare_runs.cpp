#include "teson/controller/replay/compare_runs.h"

#include <algorithm>
#include <array>
#include <string_view>
#include <utility>

#include <fmt/format.h>

#include "teson/base/contains.h"
#include "teson/console/terminal_text.h"
#include "teson/data/job_data.h"
#include "teson/data/origins.h"
#include "teson/job/config_keys.h"
#include "teson/job/summary.h"

namespace teson::controller {
namespace {

using Runs = std::array<const RecordedRun*, 2>;

std::string detail(std::string_view subject, std::string_view text) {
  return fmt::format("  {}: {}\n", subject, console::printable(text));
}

// Shortest forms are equal only for equal numbers, and also for two NaNs.
template <typename T>
std::string unless_equal(std::string_view subject, const T& left, const T& right) {
  const std::string first = fmt::format("{}", left), second = fmt::format("{}", right);
  return first == second ? "" : detail(subject, first + " vs " + second);
}

bool have_digests(const job::StepRecord& left, const job::StepRecord& right) {
  return left.gradient_digest != 0 && right.gradient_digest != 0;
}

std::string figures_that_differ(const job::StepRecord& left, const job::StepRecord& right) {
  std::string lines = unless_equal("loss", left.loss, right.loss) +
                      unless_equal("gradient norm", left.gradient_norm, right.gradient_norm) +
                      unless_equal("learning rate", left.learning_rate, right.learning_rate);
  if (!have_digests(left, right) || left.gradient_digest == right.gradient_digest) return lines;
  return lines + detail("gradient digest", fmt::format("{:016x} vs {:016x}", left.gradient_digest,
                                                       right.gradient_digest));
}

// The first step whose lanes had other samples, whichever replicas computed them.
Result<std::optional<std::int64_t>> first_other_ledger_line(const Runs& runs) {
  TESON_TRY(auto left, job::read_ledger(runs[0]->paths.ledger()));
  TESON_TRY(auto right, job::read_ledger(runs[1]->paths.ledger()));
  runs[0]->updates.renumber(left);
  runs[1]->updates.renumber(right);
  const auto samples = [](const job::LaneEntry& entry) {
    return std::pair(entry.lane, entry.sample_hash);
  };
  for (const job::LedgerLine& line : left) {
    const auto other = std::ranges::lower_bound(right, line.step, {}, &job::LedgerLine::step);
    if (other != right.end() && other->step == line.step &&
        !std::ranges::equal(line.lanes, other->lanes, {}, samples, samples))
      return line.step;
  }
  return std::nullopt;
}

// A run's corpus, and the global batch of one step in it.
struct StepTokens {
  static Result<StepTokens> open(const RecordedRun& run, std::int64_t step) {
    if (!job::has_corpus(run.config)) return fail(ErrorKind::invalid, "Python makes them");
    TESON_TRY(auto corpus, data::open_prepared(job::prepared_dir(run.config)));
    data::SamplerOptions options = data::sampler_options(run.config, corpus);
    options.lanes *= std::exchange(options.microbatches, 1) * std::exchange(options.rows, 1);
    TESON_TRY(auto sampler, data::Sampler::make(corpus.train(), options));
    const std::int64_t batch = batch_of(*run.find(step)) - 1;
    if (std::cmp_less(batch, sampler.first_step()))
      return fail(ErrorKind::invalid, "they are those of an earlier stage");
    return StepTokens{corpus, std::move(sampler), batch};
  }

  Result<data::Batch> row(std::uint32_t index) const {
    return sampler.read(static_cast<std::uint64_t>(batch), index, 0);
  }

  Result<std::string> source_of(const data::Batch& row, std::size_t token) const {
    TESON_TRY(const auto excerpts, data::excerpts_of(corpus, sampler, row.samples.front()));
    for (const data::Excerpt& each : excerpts) {
      if (token < each.first + each.tokens && !each.file.empty())
        return fmt::format("'{}' {} {}", each.file, each.unit, each.number);
    }
    return fmt::format("sample {}", row.samples.front().index);
  }

  data::PreparedCorpus corpus;
  data::Sampler sampler;  // each of its lanes is one row
  std::int64_t batch = 0;
};

// The ledger has only the samples' numbers, which an edited document may leave as they were.
Result<std::string> first_other_token(const Runs& runs, std::int64_t step) {
  TESON_TRY(const auto left, StepTokens::open(*runs[0], step));
  TESON_TRY(const auto right, StepTokens::open(*runs[1], step));
  const auto rows = std::min(left.sampler.options().lanes, right.sampler.options().lanes);
  for (std::uint32_t index = 0; index < rows; ++index) {
    TESON_TRY(const auto ours, left.row(index));
    TESON_TRY(const auto theirs, right.row(index));
    if (ours.tokens == theirs.tokens) {
      if (ours.positions != theirs.positions) return "the same tokens, at other positions";
      continue;
    }
    const auto token = static_cast<std::size_t>(
        std::ranges::mismatch(ours.tokens, theirs.tokens).in1 - ours.tokens.begin());
    TESON_TRY(const std::string here, left.source_of(ours, token));
    TESON_TRY(const std::string there, right.source_of(theirs, token));
    if (left.corpus.manifest().tokenizer != right.corpus.manifest().tokenizer)
      return "other tokens, from another tokenizer";
    return fmt::format("other tokens, first in {} vs {}", here, there);
  }
  return "";
}

// Leaves out the words that both commands have in one place, but not the option before another.
void keep_other_words(std::vector<std::string>& left, std::vector<std::string>& right) {
  if (left.size() != right.size()) return;
  const std::vector<std::string> ours = std::exchange(left, {}), theirs = std::exchange(right, {});
  for (std::size_t i = 0; i < ours.size(); ++i) {
    const bool names_other =
        ours[i].starts_with('-') && i + 1 < ours.size() && ours[i + 1] != theirs[i + 1];
    if (ours[i] == theirs[i] && !names_other) continue;
    left.push_back(ours[i]);
    right.push_back(theirs[i]);
  }
}

std::string keys_that_differ(const Runs& runs, std::int64_t step, bool have_same_tokens) {
  // A restart may change these, although they bear on the bits.
  constexpr std::array others = {"train.device", "train.engine", "train.route", "train.version",
                                 "train.fused_kernels"};
  job::Config left = runs[0]->config_at(step), right = runs[1]->config_at(step);
  keep_other_words(left.script.command, right.script.command);
  const bool have_same_rate =
      runs[0]->find(step)->learning_rate == runs[1]->find(step)->learning_rate;
  std::string lines;
  for (const job::ConfigKey& key : job::config_keys()) {
    const bool matters = key.scope == job::KeyScope::identity || contains(others, key.name) ||
                         (key.name == "train.steps" && !have_same_rate);
    if (!matters || key.name == "data.skip_batches" || (key.table() == "data" && have_same_tokens))
      continue;
    lines += unless_equal("configuration: " + key.name, job::toml_value(key.read(left)),
                          job::toml_value(key.read(right)));
  }
  if (!lines.empty() || have_same_rate) return lines;
  return detail("configuration", "the learning rate's schedule, as after another --steps");
}

std::string causes_at(const Runs& runs, std::int64_t step, bool has_other_samples) {
  const auto tokens = has_other_samples ? "" : first_other_token(runs, step);
  std::string lines = keys_that_differ(runs, step, !has_other_samples && tokens == "");
  const std::int64_t batch = batch_of(*runs[0]->find(step)), other = batch_of(*runs[1]->find(step));
  if (batch != other) {
    lines += detail("samples", fmt::format("batch {} vs {} (data.skip_batches)", batch, other));
  } else if (has_other_samples) {
    lines += detail("samples", "ledger.jsonl has others for this step");
  } else if (tokens && !tokens->empty()) {
    lines += detail("samples", *tokens);
  }
  const std::string hardware = runs[0]->hardware_at(step), theirs = runs[1]->hardware_at(step);
  if (!hardware.empty() && !theirs.empty())
    lines += unless_equal("hardware class", '"' + hardware + '"', '"' + theirs + '"');
  if (!lines.empty()) return lines;
  lines = detail("arithmetic", "nothing else differs, as after a bit flip or a change of code");
  if (!tokens && !job::is_script(runs[0]->config))
    lines += detail("not compared", "the contents of the batches: " + tokens.error().message);
  if (hardware.empty() || theirs.empty())
    lines += detail("not compared", "the machines and builds, which older runs do not record");
  return lines;
}

// No gradient shows what the last update has done.
void compare_last_weights(const Runs& runs, Comparison& comparison) {
  const auto left = job::read_summary(runs[0]->paths.summary());
  const auto right = job::read_summary(runs[1]->paths.summary());
  if (!left || !right || left->weights_sha256.empty() || right->weights_sha256.empty()) return;
  const std::int64_t last = runs[0]->updates.at(left->steps);
  if (last != runs[1]->updates.at(right->steps) || !runs[0]->find(last) || !runs[1]->find(last))
    return;
  comparison.details =
      unless_equal("weights after it", left->weights_sha256, right->weights_sha256);
  if (!comparison.details.empty()) comparison.differs_at = last;
}

}  // namespace

Result<Comparison> compare_runs(const RecordedRun& left, const RecordedRun& right) {
  const Runs runs{&left, &right};
  Comparison comparison;
  std::optional<std::int64_t>& step = comparison.differs_at;
  for (const job::StepRecord& record : left.steps) {
    const job::StepRecord* const other = right.find(record.step);
    if (other == nullptr) continue;
    ++comparison.steps;
    comparison.digests += have_digests(record, *other) ? 1 : 0;
    if (step) continue;
    comparison.details = figures_that_differ(record, *other);
    if (!comparison.details.empty()) step = record.step;
  }
  // Ledgers are long, and equal gradients came from equal samples.
  std::optional<std::int64_t> in_ledger;
  if (step || comparison.digests < comparison.steps) {
    TESON_TRY(in_ledger, first_other_ledger_line(runs));
  }
  if (in_ledger && (!step || in_ledger < step) && left.find(*in_ledger) && right.find(*in_ledger)) {
    step = in_ledger;
    comparison.details.clear();
  }
  if (!step) compare_last_weights(runs, comparison);
  if (step) comparison.details.insert(0, causes_at(runs, *step, in_ledger == step));
  return comparison;
}

}  // namespace teson::controller
