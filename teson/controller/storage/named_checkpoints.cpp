#include "teson/controller/storage/named_checkpoints.h"

#include <algorithm>
#include <cctype>
#include <optional>
#include <system_error>
#include <utility>
#include <vector>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/contains.h"
#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/parse_number.h"
#include "teson/base/url.h"
#include "teson/checkpoint/fork.h"
#include "teson/checkpoint/manifest.h"
#include "teson/checkpoint/names.h"
#include "teson/controller/admin/admin_client.h"
#include "teson/controller/storage/resume.h"
#include "teson/job/run_folder.h"
#include "teson/job/summary.h"

namespace teson::controller {
namespace fs = std::filesystem;
namespace {

constexpr const char* saved_folder = "saved";
constexpr std::size_t checkpoint_name_max = 100;

// One checkpoint of a run, with its name if it has one.
struct Candidate {
  checkpoint::Entry entry;
  std::string name;
};

Result<std::vector<checkpoint::Entry>> checkpoints_in(const fs::path& folder) {
  checkpoint::SystemDisk disk;
  return checkpoint::Store(folder, disk).list();
}

// The run's own checkpoints come first, from the newest on.
Result<std::vector<Candidate>> candidates_of(const job::Config& config) {
  std::vector<Candidate> candidates;
  TESON_TRY(const auto entries, checkpoint_store(config).list());
  for (const checkpoint::Entry& entry : entries)
    candidates.push_back({entry, ""});
  std::error_code code;
  for (const fs::path& folder : fs::directory_iterator(job::run_dir(config) / saved_folder, code)) {
    if (const auto saved = checkpoints_in(folder); saved && !saved->empty())
      candidates.push_back({saved->front(), folder.filename()});
  }
  return candidates;
}

// A script saves its last weights itself, so its newest checkpoint is not its result.
Result<void> refuse_ended_script(const job::Config& config, std::uint64_t newest) {
  const auto summary = job::read_summary(job::RunPaths{config.run.dir}.summary());
  if (!summary || summary->status != "completed" || std::cmp_less_equal(summary->steps, newest))
    return {};
  return fail(ErrorKind::invalid,
              "the script of '{0}' has ended after step {1}, but the newest checkpoint is of step "
              "{2}. Take the model that the script has saved, or name that checkpoint as {0}:{2}",
              config.run.dir, summary->steps, newest);
}

Result<checkpoint::Entry> find_in_run(const fs::path& run, const std::string& wanted) {
  TESON_TRY(job::Config config, job::load_config(job::RunPaths{run}.config()));
  config.run.dir = run.string();
  if (config.script.torchrun) {
    return fail(ErrorKind::invalid,
                "'{}' is a run of `teson torchrun`, whose checkpoints are its script's own",
                run.string());
  }
  TESON_TRY(const auto candidates, candidates_of(config));
  const auto step = parse_number<std::uint64_t>(wanted);
  std::vector<std::string> others;
  for (const auto& [entry, name] : candidates) {
    if (wanted.empty() && name.empty()) TESON_TRY_VOID(refuse_ended_script(config, entry.id.step));
    if (step ? entry.id.step == *step : name == wanted) return entry;
    others.push_back(name.empty() ? std::to_string(entry.id.step)
                                  : fmt::format("{} (step {})", name, entry.id.step));
  }
  if (others.empty()) return fail(ErrorKind::invalid, "'{}' has no checkpoint", run.string());
  return fail(ErrorKind::invalid, "'{}' has no such checkpoint; after a colon, name one of {}",
              run.string(), fmt::join(others, ", "));
}

bool is_run_folder(const fs::path& folder) {
  const job::RunPaths paths{folder};
  return file_exists(paths.config()) && file_exists(paths.events());
}

// A checkpoint lies at most three folders below its run, unless checkpoint.dir was set.
fs::path run_around(const fs::path& checkpoint, const job::Config& config) {
  fs::path folder = checkpoint;
  for (int depth = 0; depth < 3; ++depth) {
    folder = folder.parent_path();
    if (is_run_folder(folder)) return folder;
  }
  return is_run_folder(config.run.dir) ? config.run.dir : "";
}

// Returns the checkpoint's folder.
Result<fs::path> find_in_folder(const fs::path& folder) {
  if (file_exists(folder / checkpoint::manifest_file_name)) return folder;
  TESON_TRY(const auto entries, checkpoints_in(folder));
  if (!entries.empty()) return entries.front().path;
  return fail(ErrorKind::invalid, "expected a run or a checkpoint in '{}', found none",
              folder.string());
}

}  // namespace

Result<FoundCheckpoint> find_checkpoint(const std::string& text) {
  if (is_url(text))
    return fail(ErrorKind::invalid, "expected a run's folder, found the URL '{}'", text);
  const std::size_t colon = file_exists(text) ? std::string::npos : text.rfind(':');
  const std::string wanted = colon == std::string::npos ? "" : text.substr(colon + 1);
  TESON_TRY(const std::string named, training_run(text.substr(0, colon)));
  std::error_code code;
  const fs::path folder = fs::canonical(named, code);
  if (code) return fail(ErrorKind::invalid, "there is no run at '{}'", named);

  FoundCheckpoint found;
  if (file_exists(job::RunPaths{folder}.config())) {
    found.run = folder;
    TESON_TRY(found.entry, find_in_run(folder, wanted));
  } else if (wanted.empty()) {
    TESON_TRY(found.entry.path, find_in_folder(folder));
  } else {
    return fail(ErrorKind::invalid, "there is no run at '{}'", named);
  }
  TESON_TRY(const auto reader, checkpoint::Reader::open(found.entry.path));
  found.entry.id = {reader.meta().incarnation, reader.meta().step};
  TESON_TRY(found.config, job::parse_config(reader.meta().config_text, "its configuration"));
  if (found.run.empty()) found.run = run_around(found.entry.path, found.config);
  return found;
}

Result<void> check_checkpoint_name(const std::string& name) {
  const auto is_allowed = [](unsigned char c) {
    return std::isalnum(c) != 0 || contains(std::string_view("_.+=-"), static_cast<char>(c));
  };
  const bool is_step = name.find_first_not_of("0123456789") == std::string::npos;
  if (!is_step && name.size() <= checkpoint_name_max && name.front() != '.' &&
      std::ranges::all_of(name, is_allowed))
    return {};
  return fail(ErrorKind::invalid, "expected a checkpoint's name such as before-decay, found '{}'",
              name);
}

fs::path folder_of_name(const fs::path& run, const std::string& name) {
  return run / saved_folder / name;
}

Result<void> keep_checkpoint(const fs::path& checkpoint, const fs::path& folder) {
  if (is_url(checkpoint))
    return fail(ErrorKind::invalid, "a checkpoint in a bucket cannot be named; export it instead");
  TESON_TRY(const auto reader, checkpoint::Reader::open(checkpoint));
  const checkpoint::Meta& meta = reader.meta();
  const checkpoint::Id id{meta.incarnation, meta.step};
  TESON_TRY_VOID(make_folders(folder));
  checkpoint::SystemDisk disk;
  TESON_TRY(const auto earlier, checkpoints_in(folder));
  if (!file_exists(folder / checkpoint::folder_name(id))) {
    TESON_TRY_VOID(
        checkpoint::fork_checkpoint(disk, checkpoint, folder, id.incarnation, meta.config_text));
  }
  for (const checkpoint::Entry& entry : earlier) {
    if (entry.id != id)
      TESON_TRY_VOID(disk.rename(entry.path, checkpoint::removing_name(entry.path)));
  }
  TESON_TRY_VOID(checkpoint::Store(folder, disk).clean_stale());
  return {};
}

}  // namespace teson::controller
