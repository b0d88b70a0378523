#include "teson/train/recovery/checkpoint_meta.h"

#include <string>

#include <fmt/format.h>

#include "teson/base/hash.h"
#include "teson/job/config_keys.h"
#include "teson/job/public_config.h"

namespace teson::train {

checkpoint::Meta meta_of(const job::Config& config, const TrainingState& state) {
  checkpoint::Meta meta;
  meta.step = static_cast<std::uint64_t>(state.step);
  meta.chain_hash = fmt::format("{:016x}", state.chain);
  meta.config_text = job::to_toml(job::public_config(config));
  meta.plan_hash = fmt::format("{:016x}", job::plan_hash(config));
  meta.seed = config.train.seed;
  meta.counters = {{"tokens", state.tokens},
                   {"updates", state.updates},
                   {"skipped_in_a_row", state.skipped_in_a_row}};
  if (state.empty_steps > 0) meta.counters["empty_steps"] = state.empty_steps;
  if (state.audited_step) meta.counters[checkpoint::audited_step_counter] = *state.audited_step;
  return meta;
}

Result<void> read_counters(const checkpoint::Reader& checkpoint, TrainingState& state) {
  const checkpoint::Meta& meta = checkpoint.meta();
  const auto chain = parse_hash(meta.chain_hash);
  if (!chain) {
    return fail(ErrorKind::invalid, "'{}' has the chain hash '{}', expected 16 digits",
                checkpoint.path().string(), meta.chain_hash);
  }
  state.step = static_cast<std::int64_t>(meta.step);
  state.chain = *chain;
  TESON_TRY(state.tokens, counter_of(checkpoint, "tokens"));
  TESON_TRY(state.updates, counter_of(checkpoint, "updates"));
  TESON_TRY(state.skipped_in_a_row, counter_of(checkpoint, "skipped_in_a_row"));
  state.empty_steps = counter_of(checkpoint, "empty_steps").value_or(0);
  state.audited_step = checkpoint.audited_step();
  return {};
}

Result<std::int64_t> counter_of(const checkpoint::Reader& checkpoint, const char* name) {
  const auto& counters = checkpoint.meta().counters;
  const auto found = counters.find(name);
  if (found != counters.end()) return found->second;
  return fail(ErrorKind::invalid, "'{}' has no counter {}", checkpoint.path().string(), name);
}

Result<void> check_same_run(const checkpoint::Reader& checkpoint, const job::Config& config) {
  const std::string name = fmt::format("'{}'", checkpoint.path().string());
  TESON_TRY(const auto theirs,
            job::parse_config(checkpoint.meta().config_text, name + ": its configuration"));
  const auto differences = job::config_difference(theirs, config);
  if (differences.empty()) return {};
  const auto& first = differences.front();
  const std::string rewind =
      job::find_key(first.key)->amendable
          ? fmt::format(", or, if it is from before a rewind, give --rewind {}",
                        checkpoint.meta().step)
          : "";
  return fail(ErrorKind::invalid,
              "{} is of another run: {} is {} there and {} here; name another "
              "checkpoint.dir or another run folder{}",
              name, first.key, first.left, first.right, rewind);
}

}  // namespace teson::train
