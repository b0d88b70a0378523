#include "teson/controller/storage/rewind.h"

#include <algorithm>
#include <cerrno>
#include <cmath>
#include <fstream>
#include <set>
#include <string>
#include <vector>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/checkpoint/bucket.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/checkpoint/fork.h"
#include "teson/console/output.h"
#include "teson/controller/storage/resume.h"
#include "teson/job/config_keys.h"
#include "teson/job/logged_metrics.h"
#include "teson/job/parameter_groups.h"
#include "teson/job/public_config.h"
#include "teson/job/records.h"
#include "teson/job/skipped_batches.h"

namespace teson::controller {
namespace fs = std::filesystem;
namespace {

// Present from the first change of a rewind to its last.
constexpr const char* rewind_marker = "rewind.unfinished";
// Other hosts may hold checkpoints of incarnations that never reached this one.
constexpr std::uint64_t incarnation_stride = 1000;

bool is_amendment(const job::ConfigKey& key) {
  return key.amendable || key.name == "train.steps" || key.name == "train.epochs" ||
         key.name == "script.command";
}

std::vector<std::string> amendments(const job::Config& before, const job::Config& after) {
  std::vector<std::string> changes;
  for (const job::ConfigKey& key : job::config_keys()) {
    if (!is_amendment(key) || key.read(before) == key.read(after)) continue;
    if (key.name == "train.steps" && (after.train.epochs || job::is_script(after))) continue;
    if (key.name == "script.command") {  // The arguments may hold secrets.
      if (job::public_config(before).script.command != job::public_config(after).script.command)
        changes.emplace_back("with other arguments");
      continue;
    }
    changes.push_back(fmt::format("{} from {} to {}", key.name, job::toml_value(key.read(before)),
                                  job::toml_value(key.read(after))));
  }
  return changes;
}

// The groups up to the last one that names a method: these decide what the optimizer state means.
auto method_groups(const job::Config& config) {
  std::vector<std::pair<std::string, std::optional<job::Method>>> groups;
  for (const std::string& text : config.optimizer.groups) {
    if (const auto group = job::parse_group(text))
      groups.emplace_back(group->pattern, group->method);
  }
  while (!groups.empty() && !groups.back().second)
    groups.pop_back();
  return groups;
}

// A line that is damaged, or that a live run is still writing, is left out.
template <typename Record>
Result<void> copy_lines_until(std::int64_t step, const fs::path& from, const fs::path& to,
                              Result<Record> (*parse)(std::string_view)) {
  std::ifstream file(from);
  if (!file && file_exists(from)) return fail_errno("read", from, errno);
  std::string lines;
  for (std::string line; std::getline(file, line);) {
    if (const auto record = parse(line); record && record->step <= step) lines += line + '\n';
  }
  if (file.bad()) return fail_errno("read", from, errno);
  return write_file_atomic(to, lines);
}

// The steps that the run was rewound to, in order.
Result<std::vector<std::int64_t>> past_rewinds(const job::RunPaths& paths) {
  TESON_TRY(const auto events, job::read_event_records(paths.events()));
  std::vector<std::int64_t> steps;
  for (const job::EventRecord& event : events) {
    if (event.kind == job::EventKind::rewound) steps.push_back(event.step.value_or(0));
  }
  return steps;
}

// One rewind, in a folder that this process has locked.
class Rewinder {
 public:
  Rewinder(const job::Config& config, std::vector<std::int64_t> past)
      : config_(config),
        paths_{job::run_dir(config)},
        root_(job::checkpoint_dir(config)),
        past_(std::move(past)),
        archive_(rewind_archive(past_.size() + 1)) {}

  Result<void> run(const Rewind& rewind, const std::stop_token& stop) {
    TESON_TRY(const auto entries, checkpoint::Store(root_, disk_).list());
    TESON_TRY(const auto target, find(rewind, entries));
    const auto step = static_cast<std::int64_t>(target.id.step);
    TESON_TRY(const auto reader, checkpoint::Reader::open(target.path));
    TESON_TRY(const auto saved, job::parse_config(reader.meta().config_text, "its configuration"));
    TESON_TRY_VOID(check_amendments(saved, config_, step));
    TESON_TRY_VOID(reader.verify(stop));

    TESON_TRY_VOID(archive_records());
    TESON_TRY_VOID(write_file_atomic(paths_.dir / rewind_marker, std::to_string(step)));
    // A higher incarnation also outranks the abandoned checkpoints that other hosts still have.
    const std::uint64_t incarnation = entries.front().id.incarnation + incarnation_stride;
    TESON_TRY_VOID(checkpoint::fork_checkpoint(disk_, target.path, root_, incarnation,
                                               job::to_toml(job::public_config(config_))));
    checkpoint::Disk& storage = checkpoint::disk_of(root_, disk_);
    if (storage.traits().has_folders) TESON_TRY_VOID(make_folders(root_ / archive_));
    for (const checkpoint::Entry& entry : entries) {
      if (entry.id.step >= target.id.step)
        TESON_TRY_VOID(storage.rename(entry.path, root_ / archive_ / entry.path.filename()));
    }
    TESON_TRY_VOID(storage.sync_folder(root_));
    TESON_TRY_VOID(copy_records_until(step, paths_, paths_));
    TESON_TRY_VOID(disk_.remove(paths_.summary()));
    const std::string changes = describe_amendments(saved, config_);
    TESON_TRY_VOID(record_rewind(paths_, step, changes));
    console::tell(
        "rewind: to step {}; {}\n        checkpoints from that step on are kept in '{}'\n", step,
        changes, (root_ / archive_).string());
    TESON_TRY_VOID(write_file_atomic(paths_.config(), job::to_toml(config_)));
    TESON_TRY_VOID(disk_.remove(paths_.dir / rewind_marker));
    return disk_.sync_folder(paths_.dir);
  }

 private:
  // Of several checkpoints of one step it takes the oldest, whose settings led to that step.
  Result<checkpoint::Entry> find(const Rewind& rewind, std::vector<checkpoint::Entry> entries) {
    if (entries.empty())
      return fail(ErrorKind::invalid,
                  "'{}' holds no checkpoint; if the run has them elsewhere, set checkpoint.dir",
                  root_.string());
    const auto wanted =
        rewind.step ? static_cast<std::uint64_t>(*rewind.step) : entries.front().id.step;
    // An archive holds ancestors of the present state up to the earliest step rewound to since.
    std::uint64_t common = entries.front().id.step;
    for (std::size_t number = past_.size() + 1; number > 0; --number) {
      if (number <= past_.size())
        common = std::min(common, static_cast<std::uint64_t>(past_[number - 1]));
      TESON_TRY(const auto archived,
                checkpoint::Store(root_ / rewind_archive(number), disk_).list());
      for (const checkpoint::Entry& entry : archived) {
        if (entry.id.step <= common) entries.push_back(entry);
      }
    }
    std::ranges::reverse(entries);
    std::set<std::uint64_t> steps;
    for (const checkpoint::Entry& entry : entries) {
      if (entry.id.step == wanted) return entry;
      steps.insert(entry.id.step);
    }
    return fail(ErrorKind::invalid,
                "there is no checkpoint of step {}; choose among the steps {} (checkpoint.keep "
                "says how many stay)",
                wanted, fmt::join(steps, ", "));
  }

  Result<void> archive_records() {
    std::error_code code;
    if (file_exists(paths_.dir / archive_ / paths_.config().filename())) return {};
    const fs::path partial = paths_.dir / ("." + archive_);
    TESON_TRY_VOID(make_folders(partial));
    for (const fs::path& path :
         {paths_.config(), paths_.metrics(), paths_.ledger(), paths_.events(), paths_.summary()}) {
      if (!file_exists(path)) continue;
      fs::copy_file(path, partial / path.filename(), fs::copy_options::overwrite_existing, code);
      if (code) return fail_errno("copy", path, code.value());
    }
    return disk_.rename(partial, paths_.dir / archive_);
  }

  const job::Config& config_;
  const job::RunPaths paths_;
  const fs::path root_;
  const std::vector<std::int64_t> past_;
  const std::string archive_;
  checkpoint::SystemDisk disk_;
};

}  // namespace

Result<void> check_amendments(const job::Config& saved, const job::Config& config,
                              std::int64_t step) {
  for (const auto& difference : job::config_difference(saved, config)) {
    if (is_amendment(*job::find_key(difference.key))) continue;
    if (difference.key == "script.lanes") {
      return fail(ErrorKind::invalid,
                  "the global batch must stay the same, so give --torchrun-ranks {}, as the "
                  "checkpoint's run has",
                  difference.left);
    }
    return fail(ErrorKind::invalid, "{} cannot change from {} to {}; {}", difference.key,
                difference.left, difference.right,
                job::is_script(config) ? "give the same value, or start a new run"
                                       : "start a new run with train.init_from");
  }
  if (method_groups(saved) != method_groups(config)) {
    return fail(ErrorKind::invalid,
                "optimizer.groups cannot change a parameter's method; keep the "
                "groups that name one, and add others after them");
  }
  auto steps = static_cast<double>(config.train.steps);
  if (config.train.epochs && saved.train.epochs)
    steps = std::ceil(static_cast<double>(saved.train.steps) * *config.train.epochs /
                      *saved.train.epochs);
  if (steps <= static_cast<double>(step)) {
    return fail(ErrorKind::invalid,
                "nothing is left to train after step {} of {:.0f}; give more with {}", step, steps,
                job::is_script(config) ? "--stop-at" : "--steps");
  }
  TESON_TRY(const auto before, job::SkippedBatches::parse(saved.data.skip_batches));
  TESON_TRY(const auto after, job::SkippedBatches::parse(config.data.skip_batches));
  if (before.agrees_until(step, after)) return {};
  return fail(ErrorKind::invalid,
              "data.skip_batches differs within the first {} batches, which step {} has "
              "passed; keep those as {}, or rewind further",
              before.batch_of(step), step, job::toml_value(saved.data.skip_batches));
}

std::string describe_amendments(const job::Config& saved, const job::Config& config) {
  const std::vector<std::string> changes = amendments(saved, config);
  if (changes.empty()) return "with the settings of that checkpoint";
  return fmt::format("{}", fmt::join(changes, "; "));
}

Result<void> copy_records_until(std::int64_t step, const job::RunPaths& from,
                                const job::RunPaths& to) {
  TESON_TRY_VOID(copy_lines_until(step, from.metrics(), to.metrics(), job::parse_step_record));
  return copy_lines_until(step, from.ledger(), to.ledger(), job::parse_ledger_line);
}

Result<void> copy_logged_metrics_until(std::int64_t step, const job::RunPaths& from,
                                       const job::RunPaths& to) {
  const fs::path source = job::logged_metrics_path(from), copy = job::logged_metrics_path(to);
  if (!file_exists(source)) return {};
  TESON_TRY_VOID(make_folders(copy.parent_path()));
  return copy_lines_until(step, source, copy, job::parse_logged_metrics);
}

Result<void> record_rewind(const job::RunPaths& paths, std::int64_t step,
                           const std::string& changes) {
  const job::EventRecord event{.kind = job::EventKind::rewound,
                               .wall_ns = wall_ns(),
                               .at = now(),
                               .step = step,
                               .cause = changes};
  TESON_TRY(auto events, job::RecordWriter::open(paths.events()));
  TESON_TRY_VOID(events.write(event));
  return events.sync();
}

std::string rewind_archive(std::size_t number) {
  return fmt::format("before-rewind-{}", number);
}

job::Config with_amendments_of(const job::Config& other, job::Config config) {
  for (const job::ConfigKey& key : job::config_keys()) {
    if (is_amendment(key)) key.write(config, key.read(other));
  }
  return config;
}

Result<void> refuse_unfinished_rewind(const job::Config& config) {
  const auto step = read_file(job::run_dir(config) / rewind_marker, 32);
  if (!step) return {};
  return fail(ErrorKind::invalid,
              "a rewind of this run was interrupted; finish it with --rewind {}", *step);
}

Result<void> rewind_run(const job::Config& config, const Rewind& rewind,
                        const job::RunFolderOptions& options, const std::stop_token& stop) {
  const job::RunPaths paths{job::run_dir(config)};
  if (!job::has_begun(paths)) {
    return fail(ErrorKind::invalid, "'{}' holds no run; name its folder with --run-dir",
                paths.dir.string());
  }
  TESON_TRY(const auto before, job::load_config(paths.config()));
  const auto is_done = [&] {
    // Another length alone extends the run, unless it moves a cool-down.
    if (!refuse_unfinished_rewind(config) || !job::config_difference(before, config).empty())
      return false;
    if (!rewind.step) return true;
    if (config.optimizer.cooldown_steps > 0 && !amendments(before, config).empty()) return false;
    const auto past = past_rewinds(paths);
    return past && !past->empty() && past->back() == rewind.step;
  };
  // A run that goes on under SLURM holds the lock, and the same command attaches to it.
  if (!is_done()) {
    TESON_TRY(const auto locked,
              job::RunFolder::open(paths.dir, with_amendments_of(before, config), options));
    TESON_TRY_VOID(refuse_checkpoints_of_another_run(config));
    TESON_TRY_VOID(job::set_aside_damaged_lines<job::EventRecord>(paths.events()));
    TESON_TRY(auto past, past_rewinds(paths));
    if (!is_done()) return Rewinder(config, std::move(past)).run(rewind, stop);
  }
  console::tell(
      "rewind: the run has these settings already, and resumes from its newest checkpoint\n");
  return {};
}

}  // namespace teson::controller
