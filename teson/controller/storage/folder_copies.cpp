#include "teson/controller/storage/folder_copies.h"

#include <algorithm>
#include <system_error>
#include <utility>

#include <fcntl.h>
#include <fmt/format.h>

#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/random.h"
#include "teson/base/url.h"
#include "teson/controller/recovery_policy.h"
#include "teson/controller/storage/resume.h"
#include "teson/data/tokenizer_config.h"
#include "teson/hosts/script_files.h"
#include "teson/job/model_kind.h"
#include "teson/weights/base_model.h"

namespace teson::controller {
namespace fs = std::filesystem;
namespace {

/// How often logs are looked at, and machines that are not ready.
constexpr Duration look_interval = std::chrono::seconds(1);
constexpr Duration again_after = std::chrono::seconds(10);
/// One that is gone is noticed before.
constexpr Duration copy_max = std::chrono::hours(12);
constexpr std::uint64_t small_file_bytes = 1 << 20;

}  // namespace

FolderCopies::FolderCopies(const job::RunPaths& paths, const job::Config& config, bool adopts,
                           hosts::KeptRounding keeps, int machines, Say say)
    : paths_(paths),
      config_(config),
      adopts_(adopts),
      keeps_(keeps),
      machines_wanted_(machines),
      say_(std::move(say)),
      thread_("teson-copies", [this] {
        while (!ending_) {
          queue_.run_until(now() + look_interval);
          look_around();
        }
      }) {}

FolderCopies::~FolderCopies() {
  queue_.post([this] { ending_ = true; });
  thread_.join();
}

void FolderCopies::add(const actor::Host& host) {
  queue_.post([this, host] {
    machines_.push_back({.host = host,
                         .files = std::make_unique<hosts::FarFiles>(
                             host.spawn<hosts::HostFiles>("files").within(copy_max))});
  });
}

void FolderCopies::begin() {
  queue_.post([this] { has_begun_ = true; });
}

void FolderCopies::wait() {
  Latch done;
  queue_.post([&] {
    for (Machine& machine : machines_)
      (void)bring_logs(machine);
    done.set();
  });
  done.wait();
}

void FolderCopies::look_around() {
  machines_.remove_if([](const Machine& machine) { return machine.host.is_gone(); });
  for (Machine& machine : machines_) {
    if (machine.is_ready) {
      (void)bring_logs(machine);
      continue;
    }
    if (now() < machine.try_at) continue;
    const auto ready = make_ready(machine);
    machine.is_ready = ready.has_value();
    machine.try_at = now() + again_after;
    if (ready) {
      machine.host.use();
    } else if (!machine.host.is_gone() && machine.problem != ready.error().message) {
      machine.problem = ready.error().message;
      say_(fmt::format("host '{}' is not used: {}", machine.host.name(), machine.problem));
    }
  }
}

Result<void> FolderCopies::make_ready(Machine& machine) {
  TESON_TRY(const bool shares, shares_folder(machine));
  if (shares) {
    machine.files.reset();
    return {};
  }
  const bool uses_bucket = is_url(config_.checkpoint.dir);
  if (!uses_bucket && recovery_policy(config_).owns_checkpoints &&
      config_.cluster.workers_per_replica() > 1 && machines_wanted_ > config_.cluster.replicas) {
    return fail(
        ErrorKind::invalid,
        fmt::format(
            "'{}' is not shared with it, so that each group must have a machine of "
            "its own: give at least as many replicas as machines, or a bucket as checkpoint.dir",
            paths_.dir.string()));
  }
  say_(fmt::format("host '{}' does not share '{}': copying what it needs", machine.host.name(),
                   paths_.dir.string()));
  const bool may_resume = !has_begun_ && !uses_bucket;
  if (may_resume) TESON_TRY_VOID(find_newest(machine));
  const bool verifies = may_resume && !std::exchange(has_verified_, true);
  TESON_TRY_VOID(verifies ? send_verified(machine) : send(machine));
  if (job::is_script(config_)) TESON_TRY_VOID(send_script(*machine.files));
  // What earlier sessions have written is here, or lost.
  TESON_TRY(const auto logs, machine.files->list(paths_.logs()));
  for (const hosts::FileEntry& log : logs)
    machine.logs_seen[log.path] = log.bytes;
  return {};
}

// A machine gets only the newest checkpoint, and so has none to fall back on. So that one is
// verified while it is sent, and takes no good copy's place if it is damaged.
Result<void> FolderCopies::send_verified(Machine& machine) {
  const checkpoint::Store store = checkpoint_store(config_);
  Result<checkpoint::Newest> newest;
  Thread verifier("teson-verify", [&] { newest = store.newest_complete(); });
  const auto verdict = [&]() -> Result<void> {
    if (verifier.joinable()) verifier.join();
    if (!newest || newest->skipped.empty()) return {};  // the workers will report an error
    return fail(ErrorKind::invalid, newest->skipped.front().reason);
  };
  if (auto sent = send(machine, verdict); verdict()) return sent;
  for (const auto& damaged : newest->skipped)
    say_(pass_over(store, damaged));
  TESON_TRY_VOID(find_newest(machine));
  return send(machine);
}

Result<bool> FolderCopies::shares_folder(Machine& machine) const {
  // A new name each time, so that no file system answers for it from memory.
  const fs::path mark = paths_.dir / fmt::format(".shared-{:016x}", entropy64());
  TESON_TRY_VOID(write_file_atomic(mark, ""));
  const auto found = machine.files->list(mark);
  std::error_code code;
  fs::remove(mark, code);
  TESON_TRY(const auto there, found);
  return !there.empty();
}

Result<bool> FolderCopies::has_same_run(Machine& machine) const {
  TESON_TRY(const std::string secret, job::read_secret(paths_.secret()));
  if (machine.files->read(paths_.secret(), 0, secret.size()).value_or("") == secret) return true;
  if (!adopts_) return false;
  const auto config = machine.files->read(paths_.config(), 0, small_file_bytes)
                          .and_then([](const std::string& text) {
                            return job::parse_config(text, "the configuration there");
                          });
  if (!config) return false;
  job::Config own = config_;
  if (keeps_.compute) own.train.compute = config->train.compute;
  if (job::config_difference(*config, own).empty()) return true;
  // What was taken from the base model may have come out differently, without the user's doing.
  own.train.init_revision = config->train.init_revision;
  own.model = config->model;
  if (own.train.init_from.empty() || !job::config_difference(*config, own).empty()) return false;
  return fail(ErrorKind::invalid,
              fmt::format("it holds this run from another revision of the base model; to resume "
                          "that, copy '{}' from there, or else give --start-anew",
                          paths_.dir.string()));
}

// It may have begun on another kind of processor, or without fused kernels.
Result<void> FolderCopies::keep_rounding(const fs::path& checkpoint) const {
  if (!keeps_.compute && !keeps_.fused_kernels) return {};
  const auto before =
      checkpoint::Reader::open(checkpoint).and_then([](const checkpoint::Reader& reader) {
        return job::parse_config(reader.meta().config_text, "the checkpoint's configuration");
      });
  // Who reads it next says what is wrong with it.
  if (!before) return {};
  TESON_TRY(job::Config config, job::load_config(paths_.config()));
  job::TrainSection& train = config.train;
  const bool fused = before->train.fused_kernels.value_or(false);
  const bool changes_kernels =
      keeps_.fused_kernels && before->train.device == train.device && train.fused_kernels == !fused;
  const bool changes_compute = keeps_.compute && before->train.compute != train.compute;
  if (!changes_kernels && !changes_compute) return {};
  if (changes_kernels) {
    train.fused_kernels = fused;
    say_(fmt::format("train.fused_kernels = {}, as the run began", fused));
  }
  if (changes_compute) {
    train.compute = before->train.compute;
    say_(fmt::format("train.compute = \"{}\", as the run began", to_string(train.compute)));
  }
  return write_file_atomic(paths_.config(), job::to_toml(config));
}

Result<std::vector<checkpoint::Entry>> FolderCopies::checkpoints_of(hosts::HostFiles& files) const {
  const fs::path root = job::checkpoint_dir(config_);
  if (is_url(root)) return {};  // every machine reaches those itself
  TESON_TRY(const auto entries, files.list(root));
  std::vector<checkpoint::Entry> found;
  for (const hosts::FileEntry& entry : entries) {
    const fs::path path = entry.path;
    const auto id = checkpoint::parse_folder_name(path.filename().string());
    if (entry.is_folder && id && path.parent_path() == root) found.push_back({*id, path});
  }
  std::sort(found.begin(), found.end(), [](const auto& a, const auto& b) { return a.id > b.id; });
  return found;
}

Result<void> FolderCopies::find_newest(Machine& machine) {
  TESON_TRY(const bool is_ours, has_same_run(machine));
  if (!is_ours) return {};
  TESON_TRY(const auto there, checkpoints_of(*machine.files));
  TESON_TRY(const auto here, checkpoints_of(own_));
  if (there.empty() || (!here.empty() && there.front().id <= here.front().id)) return {};
  say_(fmt::format("the newest checkpoint lies on host '{}': copying '{}'", machine.host.name(),
                   there.front().path.string()));
  TESON_TRY_VOID(copy(*machine.files, own_, there.front().path));
  TESON_TRY_VOID(keep_rounding(there.front().path));
  for (Machine& other : machines_)
    if (other.is_ready && other.files) TESON_TRY_VOID(send(other));
  return {};
}

Result<void> FolderCopies::send(Machine& machine,
                                const std::function<Result<void>()>& approve_checkpoint) {
  hosts::HostFiles& far = *machine.files;
  const fs::path checkpoints = job::checkpoint_dir(config_);
  for (const fs::path& folder : {paths_.dir, paths_.logs(), paths_.faults(), checkpoints})
    if (!is_url(folder)) TESON_TRY_VOID(far.make_folder(folder));
  // A host that joins may have an earlier session's notes. Later calls may follow a rollback.
  TESON_TRY_VOID(far.remove(machine.is_ready ? paths_.witnesses() : paths_.session_notes()));
  for (const fs::path& path : {paths_.config(), paths_.secret()})
    TESON_TRY_VOID(copy(own_, far, path));
  const fs::path settings = paths_.dir / data::tokenizer_config_file;
  if (job::has_corpus(config_) || file_exists(job::prepared_dir(config_)))
    TESON_TRY_VOID(copy(own_, far, job::prepared_dir(config_)));
  TESON_TRY_VOID(file_exists(settings) ? copy(own_, far, settings) : far.remove(settings));
  TESON_TRY(const auto here, checkpoints_of(own_));
  if (!here.empty()) TESON_TRY_VOID(copy(own_, far, here.front().path, approve_checkpoint));
  const fs::path base = job::base_model_dir(config_);
  if (!base.empty() && !is_url(base) &&
      (weights::builds_on_base_model(config_) || !has_checkpoint(config_)))
    TESON_TRY_VOID(copy(own_, far, base));
  if (job::model_kind(config_) == job::ModelKind::python_compiled)
    TESON_TRY_VOID(copy(own_, far, job::model_dir(config_)));
  // Those that are there alone are of an earlier run, or were set aside here.
  TESON_TRY(const auto there, checkpoints_of(far));
  for (const auto& entry : there) {
    const bool is_here = std::any_of(here.begin(), here.end(),
                                     [&](const auto& kept) { return kept.id == entry.id; });
    if (!is_here) TESON_TRY_VOID(far.remove(entry.path));
  }
  return {};
}

Result<void> FolderCopies::send_script(hosts::HostFiles& far) {
  const fs::path folder = paths_.dir / hosts::script_copy_folder;
  if (!has_read_script_) {
    const auto files = hosts::script_files(config_);
    if (!files) say_(files.error().message);
    TESON_TRY_VOID(own_.make_folder(folder));
    for (const auto& [name, text] : files.value_or(hosts::ScriptFiles()))
      TESON_TRY_VOID(own_.write(folder / name, 0, text, 0600));
    has_read_script_ = true;
  }
  return copy(own_, far, folder);
}

void FolderCopies::set_right() {
  Latch done;
  queue_.post([&] {
    for (Machine& machine : machines_) {
      if (!machine.is_ready || !machine.files) continue;
      if (const auto sent = send(machine); !sent)
        say_(fmt::format("host '{}': {}", machine.host.name(), sent.error().message));
    }
    done.set();
  });
  done.wait();
}

void FolderCopies::keep_twice(const fs::path& checkpoint) {
  if (is_url(checkpoint)) return;
  queue_.post([this, checkpoint] {
    const auto kept = file_exists(checkpoint) ? give_away(checkpoint) : bring(checkpoint);
    if (!kept) {
      say_(fmt::format("'{}' lies on one machine alone: {}", checkpoint.string(),
                       kept.error().message));
    }
  });
}

Result<void> FolderCopies::bring(const fs::path& checkpoint) {
  Result<void> brought = fail(ErrorKind::failed, "no machine that answers has it");
  for (Machine& machine : machines_) {
    if (!machine.files) continue;
    const auto found = machine.files->list(checkpoint);
    if (!found || found->empty()) continue;
    const Instant began = now();
    brought = copy(*machine.files, own_, checkpoint);
    if (!brought) continue;
    copy_time_ = now() - began;
    TESON_TRY_VOID(
        checkpoint_store(config_).remove_old(static_cast<std::size_t>(config_.checkpoint.keep)));
    // Validation losses are noted here, so the workers there take all for unvalidated.
    return config_.checkpoint.keep_best > 0 ? remove_older(machine, checkpoint) : brought;
  }
  return brought;
}

// One of this machine's workers has written it.
Result<void> FolderCopies::give_away(const fs::path& checkpoint) {
  Result<void> given;
  for (Machine& machine : machines_) {
    if (!machine.files || !machine.is_ready) continue;
    given = copy(own_, *machine.files, checkpoint);
    if (!given) continue;
    return remove_older(machine, checkpoint);
  }
  return given;
}

Result<void> FolderCopies::remove_older(Machine& machine, const fs::path& checkpoint) const {
  TESON_TRY(const auto there, checkpoints_of(*machine.files));
  for (auto i = static_cast<std::size_t>(config_.checkpoint.keep); i < there.size(); ++i)
    if (there[i].path < checkpoint) TESON_TRY_VOID(machine.files->remove(there[i].path));
  return {};
}

Result<void> FolderCopies::bring_logs(Machine& machine) {
  if (!machine.files || !machine.is_ready) return {};
  TESON_TRY(const auto logs, machine.files->list(paths_.logs()));
  for (const hosts::FileEntry& log : logs) {
    std::uint64_t& seen = machine.logs_seen[log.path];
    if (log.is_folder || log.bytes <= seen) continue;
    TESON_TRY(const Fd file, open_file(log.path, O_WRONLY | O_CREAT | O_APPEND));
    while (seen < log.bytes) {
      TESON_TRY(const std::string more, machine.files->read(log.path, seen, log.bytes - seen));
      if (more.empty()) break;
      TESON_TRY_VOID(write_all(file.get(), more, log.path));
      seen += more.size();
    }
  }
  return {};
}

}  // namespace teson::controller
