#include "teson/controller/storage/branch.h"

#include <algorithm>
#include <array>
#include <system_error>
#include <utility>

#include <fmt/format.h>

#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/url.h"
#include "teson/checkpoint/fork.h"
#include "teson/console/output.h"
#include "teson/controller/storage/resume.h"
#include "teson/controller/storage/rewind.h"
#include "teson/data/prepare.h"
#include "teson/data/tokenizer_config.h"
#include "teson/job/config_keys.h"
#include "teson/job/downloads.h"
#include "teson/job/origin.h"
#include "teson/job/public_config.h"
#include "teson/job/records.h"
#include "teson/job/serves_calls.h"

namespace teson::controller {
namespace fs = std::filesystem;
namespace {

// A branch copies these. It shares the tokens and the downloads, whose files nobody rewrites.
constexpr std::array copied_inputs = {"model", "base_model", "base_config", "template_date",
                                      data::tokenizer_config_file};

// Returns `config` with the other's value of each key that a stage may change.
job::Config with_data_of(const job::Config& other, job::Config config) {
  if (!job::has_corpus(other) || !job::has_corpus(config)) return config;
  for (const char* name :
       {"data.corpus", "data.validation", "data.validation_fraction", "data.text_field",
        "data.ignore_fields", "batch.lanes", "batch.microbatches", "batch.sequences"}) {
    const job::ConfigKey& key = *job::find_key(name);
    key.write(config, key.read(other));
  }
  return config;
}

const char* kind_of_run(const job::Config& config) {
  if (job::serves_calls(config)) return "a replicated actor";
  return job::is_script(config) ? "`teson launch`" : "`teson train`";
}

// An entry appears whole or not at all.
Result<void> take_input(const fs::path& from, const fs::path& to, bool is_shared) {
  if (!file_exists(from) || file_exists(to)) return {};
  using enum fs::copy_options;
  const fs::path partial = to.string() + ".partial";
  std::error_code code;
  fs::remove_all(partial, code);
  if (is_shared) fs::copy(from, partial, recursive | create_hard_links, code);
  if (!is_shared || code) {
    fs::remove_all(partial, code);
    fs::copy(from, partial, recursive | copy_symlinks, code);
  }
  if (!code) fs::rename(partial, to, code);
  if (code) return fail_errno("copy", from, code.value());
  return {};
}

}  // namespace

Result<std::optional<Branch>> Branch::plan(const job::Config& config, const std::string& from) {
  const job::RunPaths paths{fs::absolute(job::run_dir(config))};
  Branch branch;
  branch.from_ = fs::absolute(from).lexically_normal().string();
  if (is_url(config.checkpoint.dir))
    return fail(ErrorKind::invalid, "a branch cannot save to a bucket; leave checkpoint.dir out");
  if (job::has_begun(paths) || has_checkpoint(config)) {
    if (job::read_origin(paths).value_or(job::Origin()).argument == branch.from_)
      return std::nullopt;
    return fail(
        ErrorKind::invalid,
        "'{}' holds a run that did not start from there; give the branch its own --run-dir{}",
        paths.dir.string(), config.checkpoint.dir.empty() ? "" : " and checkpoint.dir");
  }
  TESON_TRY(branch.origin_, find_checkpoint(from));
  if (is_url(branch.origin_.entry.path))
    return fail(ErrorKind::invalid, "a branch cannot start from a checkpoint in a bucket");
  // The run may have moved.
  if (!branch.origin_.run.empty()) branch.origin_.config.run.dir = branch.origin_.run.string();
  job::Config& before = branch.before_ = branch.origin_.config;
  if (std::string_view(kind_of_run(before)) != kind_of_run(config)) {
    return fail(ErrorKind::invalid,
                "the checkpoint is of {}, and this run of {}; start from its `teson export`",
                kind_of_run(before), kind_of_run(config));
  }
  branch.is_stage_ = !job::config_difference(before, with_data_of(config, before)).empty();
  if (branch.is_stage_ && !data::read_manifest(job::prepared_dir(before))) {
    return fail(ErrorKind::invalid,
                "a branch with other data needs the first run's tokens, but '{}' has none; "
                "restore them with `teson prepare`, or start a new run with train.init_from",
                job::prepared_dir(before).string());
  }
  before.run.name = config.run.name;
  before.run.dir = paths.dir.string();
  before.checkpoint.dir = config.checkpoint.dir;
  return branch;
}

Result<void> Branch::take_inputs(const job::RunFolderOptions& options) const {
  if (job::is_script(before_) || origin_.run.empty()) return {};
  const fs::path folder = before_.run.dir;
  TESON_TRY(const auto locked, job::RunFolder::open(folder, before_, options));
  for (const char* name : {"data", job::downloads_folder}) {
    if (is_stage_ && name == std::string_view("data")) continue;
    TESON_TRY_VOID(take_input(origin_.run / name, folder / name, /*is_shared=*/true));
  }
  for (const char* name : copied_inputs)
    TESON_TRY_VOID(take_input(origin_.run / name, folder / name, /*is_shared=*/false));
  return {};
}

Result<void> Branch::check(const job::Config& config) const {
  return check_amendments(with_data_of(config, origin()), config, step());
}

Result<void> Branch::begin(const job::Config& config, const data::PreparedCorpus* corpus,
                           const std::stop_token& stop) const {
  const checkpoint::Entry& entry = origin_.entry;
  TESON_TRY(const auto reader, checkpoint::Reader::open(entry.path));
  TESON_TRY_VOID(reader.verify(stop));
  if (corpus != nullptr && corpus->tokenizer().fingerprint() != reader.meta().tokenizer_hash) {
    return fail(ErrorKind::invalid,
                "the new data needs tokens that the run's tokenizer lacks; start a new run with "
                "train.init_from");
  }

  const job::RunPaths paths{job::run_dir(config)};
  TESON_TRY_VOID(write_file_atomic(paths.config(), job::to_toml(config)));
  TESON_TRY_VOID(job::write_origin(paths, {step(), origin_.run, from_}));
  const auto amend = [corpus](checkpoint::Meta& meta) {
    meta.counters[checkpoint::branch_counter] = 1;
    if (corpus != nullptr) meta.corpus_hash = corpus->fingerprint();
  };
  checkpoint::SystemDisk disk;
  TESON_TRY_VOID(checkpoint::fork_checkpoint(disk, entry.path, job::checkpoint_dir(config),
                                             entry.id.incarnation,
                                             job::to_toml(job::public_config(config)), amend));
  if (!origin_.run.empty()) {
    TESON_TRY_VOID(copy_records_until(step(), {origin_.run}, paths));
    // A replicated actor's front owns that file, and has opened it by now.
    if (!job::serves_calls(config))
      TESON_TRY_VOID(copy_logged_metrics_until(step(), {origin_.run}, paths));
  }
  console::tell("branch: from step {} of '{}'; {}\n", step(),
                (origin_.run.empty() ? entry.path : origin_.run).string(),
                is_stage_ ? "with other data" : describe_amendments(origin(), config));
  return {};
}

bool is_at_origin(const job::RunPaths& paths) {
  const auto origin = job::read_origin(paths);
  if (!origin) return false;
  const auto records = job::read_step_records(paths.metrics());
  return records && (records->empty() || records->back().step <= origin->step);
}

}  // namespace teson::controller
