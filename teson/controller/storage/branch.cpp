#include "teson/controller/storage/branch.h"

#include <array>
#include <system_error>
#include <utility>

#include <fmt/format.h>

#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/lines.h"
#include "teson/base/parse_number.h"
#include "teson/base/url.h"
#include "teson/checkpoint/fork.h"
#include "teson/console/output.h"
#include "teson/controller/storage/resume.h"
#include "teson/controller/storage/rewind.h"
#include "teson/data/tokenizer_config.h"
#include "teson/job/downloads.h"
#include "teson/job/public_config.h"
#include "teson/job/records.h"
#include "teson/job/serves_calls.h"

namespace teson::cluster {
namespace fs = std::filesystem;
namespace {

// Nobody rewrites the files of the first, so a branch may share them. It copies the second.
constexpr std::array shared_inputs = {"data", job::downloads_folder};
constexpr std::array copied_inputs = {"model", "base_model", "base_config", "template_date",
                                      data::tokenizer_config_file};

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
    if (read_file(paths.dir / origin_file).value_or("").ends_with('\n' + branch.from_ + '\n'))
      return std::nullopt;
    return fail(
        ErrorKind::invalid,
        "'{}' holds a run that did not start from there; give the branch its own --run-dir{}",
        paths.dir.string(), config.checkpoint.dir.empty() ? "" : " and checkpoint.dir");
  }
  TESON_TRY(branch.origin_, find_checkpoint(from));
  if (is_url(branch.origin_.entry.path))
    return fail(ErrorKind::invalid, "a branch cannot start from a checkpoint in a bucket");
  job::Config& before = branch.before_ = branch.origin_.config;
  if (std::string_view(kind_of_run(before)) != kind_of_run(config)) {
    return fail(ErrorKind::invalid,
                "the checkpoint is of {}, and this run of {}; start from its `teson export`",
                kind_of_run(before), kind_of_run(config));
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
  for (const char* name : shared_inputs)
    TESON_TRY_VOID(take_input(origin_.run / name, folder / name, /*is_shared=*/true));
  for (const char* name : copied_inputs)
    TESON_TRY_VOID(take_input(origin_.run / name, folder / name, /*is_shared=*/false));
  return {};
}

Result<void> Branch::begin(const job::Config& config, const job::RunFolderOptions& options,
                           const std::stop_token& stop) const {
  const checkpoint::Entry& entry = origin_.entry;
  const auto step = static_cast<std::int64_t>(entry.id.step);
  TESON_TRY_VOID(check_amendments(origin_.config, config, step));
  TESON_TRY(const auto reader, checkpoint::Reader::open(entry.path));
  TESON_TRY_VOID(reader.verify(stop));

  const job::RunPaths paths{job::run_dir(config)};
  TESON_TRY(const auto locked, job::RunFolder::open(paths.dir, config, options));
  TESON_TRY_VOID(write_file_atomic(paths.dir / origin_file,
                                   fmt::format("{}\n{}\n{}\n", step, origin_.run.string(), from_)));
  checkpoint::SystemDisk disk;
  TESON_TRY_VOID(checkpoint::fork_checkpoint(disk, entry.path, job::checkpoint_dir(config),
                                             entry.id.incarnation,
                                             job::to_toml(job::public_config(config)),
                                             /*begins_branch=*/true));
  if (!origin_.run.empty()) TESON_TRY_VOID(copy_records_until(step, {origin_.run}, paths));
  console::tell("branch: from step {} of '{}'; {}\n", step,
                (origin_.run.empty() ? entry.path : origin_.run).string(),
                describe_amendments(origin_.config, config));
  return {};
}

bool is_at_origin(const job::RunPaths& paths) {
  const std::string text = read_file(paths.dir / origin_file).value_or("");
  std::string_view rest = text;
  const auto step = parse_number<std::int64_t>(take_line(rest));
  if (!step) return false;
  const auto records = job::read_step_records(paths.metrics());
  return records && (records->empty() || records->back().step <= *step);
}

}  // namespace teson::cluster
