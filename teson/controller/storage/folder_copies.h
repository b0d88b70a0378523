#pragma once

#include <atomic>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <list>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "teson/actor/system.h"
#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/base/thread.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/hosts/event_queue.h"
#include "teson/hosts/host_files.h"
#include "teson/hosts/hosts_wanted.h"
#include "teson/job/config.h"
#include "teson/job/run_folder.h"

namespace teson::controller {

/// The run's folder on machines that do not share it, through their agents. What workers read is
/// sent there before any is started; checkpoints and logs that they write are brought here, so that
/// each checkpoint lies on two machines. A run that goes on finds the newest, wherever it lies.
/// Paths are the same everywhere. Threads: any.
class FolderCopies {
 public:
  using Say = std::function<void(const std::string& line)>;

  /// `adopts`: there is nothing here to go on from, so that what machines have of a run like this
  /// is taken for it. `keeps`: what such a run keeps of its own, which workers find
  /// in the folder's configuration. `machines`: how many will train. `say`: a line for people; on a
  /// thread of this object. The configuration outlives it.
  FolderCopies(const job::RunPaths& paths, const job::Config& config, bool adopts,
               hosts::KeptRounding keeps, int machines, Say say);
  /// Waits until what was to be brought is here.
  ~FolderCopies();
  FolderCopies(const FolderCopies&) = delete;
  FolderCopies& operator=(const FolderCopies&) = delete;

  /// A machine has joined: it is used (Host::use) once it has all that workers read.
  void add(const actor::Host& host);
  /// Workers are about to start. From here on nobody goes on from a checkpoint that lies on
  /// another machine alone.
  void begin();
  /// No worker lives, and checkpoints here were set aside: those of the other machines go, too,
  /// before this returns.
  void set_right();
  /// A worker has written a checkpoint at this path, on its machine: soon it lies on two, one of
  /// which is this.
  void keep_twice(const std::filesystem::path& checkpoint);
  /// How long it took to bring the latest one here; zero if none had to be.
  Duration copy_time() const { return copy_time_; }
  /// Until all of those are here, or it was told why not, and the logs as they are now.
  void wait();

 private:
  /// One that has joined. Without `files`: it shares the folder.
  struct Machine {
    actor::Host host;
    std::unique_ptr<hosts::HostFiles> files;
    bool is_ready = false;
    Instant try_at{};     ///< until it is ready
    std::string problem;  ///< that was told
    std::map<std::string, std::uint64_t> logs_seen;
  };

  // All on the thread.
  void look_around();
  Result<void> make_ready(Machine& machine);
  Result<void> send_verified(Machine& machine);
  Result<bool> shares_folder(Machine& machine) const;
  /// Takes the newest checkpoint of the run if it lies there, and not here.
  Result<void> find_newest(Machine& machine);
  Result<bool> has_same_run(Machine& machine) const;
  Result<void> keep_rounding(const std::filesystem::path& checkpoint) const;
  /// Newest first.
  Result<std::vector<checkpoint::Entry>> checkpoints_of(hosts::HostFiles& files) const;
  Result<void> send(Machine& machine, const std::function<Result<void>()>& approve_checkpoint = {});
  Result<void> send_script(hosts::HostFiles& far);
  Result<void> bring(const std::filesystem::path& checkpoint);
  Result<void> give_away(const std::filesystem::path& checkpoint);
  /// Those beyond checkpoint.keep that are older than this one.
  Result<void> remove_older(Machine& machine, const std::filesystem::path& checkpoint) const;
  Result<void> bring_logs(Machine& machine);

  const job::RunPaths paths_;
  const job::Config& config_;
  const bool adopts_;
  const hosts::KeptRounding keeps_;
  const int machines_wanted_;
  const Say say_;
  hosts::OwnFiles own_;
  std::list<Machine> machines_;
  std::atomic<Duration> copy_time_{};
  bool has_read_script_ = false;  ///< once, so that all hosts get the same
  bool has_begun_ = false, has_verified_ = false;
  bool ending_ = false;
  hosts::EventQueue queue_;
  Thread thread_;
};

}  // namespace teson::controller
