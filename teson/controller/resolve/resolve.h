#pragma once

#include <cstdint>
#include <filesystem>
#include <memory>
#include <optional>
#include <stop_token>

#include "teson/base/error.h"
#include "teson/controller/control/choose_buckets.h"
#include "teson/controller/control/session_options.h"
#include "teson/controller/control/size_endpoint.h"
#include "teson/controller/resolve/prepare_corpus.h"
#include "teson/controller/storage/run_mirror.h"
#include "teson/hosts/programs.h"
#include "teson/job/config.h"
#include "teson/job/run_folder.h"
#include "teson/plan/pass_memory.h"

namespace teson::controller {

/// What a job is resolved for, which decides how many of the steps are taken.
enum class Purpose : std::uint8_t {
  train,    ///< all of them: the run's folder is opened, and holds what workers need
  submit,   ///< up to the choice of hardware, which the job makes inside its allocation
  attach,   ///< the same without a memory check, for a job that has been submitted
  dry_run,  ///< like `submit`, but nothing is downloaded or written
  debug,    ///< one eager process, in JobRequest::debug_folder
  prepare,  ///< only the corpus; none of the user's code runs
  plan,     ///< only the model's description, for the train.device that the caller has set
  graph,    ///< only the configuration
  replay,   ///< a run's own record, on this host: its data and its model are there already
};

struct JobRequest {
  Purpose purpose;
  SessionOptions options{};
  std::stop_token stop{};
  std::filesystem::path debug_folder{};  ///< it exists; the run's own folder is only read
};

/// A model as the planner needs it. Threads: any may call `dry_run`, which remembers its answers.
struct DescribedModel {
  plan::Model model;
  plan::DryRun dry_run;
  bool recomputes = false;  ///< the model asks for activation checkpointing
};

/// A job with every choice made that its purpose needs.
struct ResolvedJob {
  job::Config config;
  bool is_resumed = false;
  hosts::HostsWanted hosts{};
  job::RunFolderOptions folder_options{};
  /// Empty for `train` and `debug`, whose folder holds it.
  Pretrained pretrained{};
  /// Why `plan` or `graph` could not read train.init_from. [model] then stands in for it.
  std::optional<Error> base_model_error{};
  std::optional<DescribedModel> model{};  ///< for `plan`, and for `train` if memory is checked
  std::optional<ReadyCorpus> corpus{};    ///< for `prepare`

  // These are for `train` and `replay`.
  std::unique_ptr<job::RunFolder> folder{};
  std::unique_ptr<RunMirror> mirror{};  ///< if checkpoint.dir is a URL; also for `submit`
  SizeCheck check_size{};
  ChooseBuckets choose_buckets{};
};

/// Settles all that the user's configuration leaves open, from the command line, the run's record,
/// the base model, the hardware and the data, and tells the user what was chosen. `invalid` for a
/// job that cannot run, and `aborted` soon after a stop is requested.
Result<std::unique_ptr<const ResolvedJob>> resolve_job(job::Config given,
                                                       const JobRequest& request);

/// Makes `config` that of one worker which keeps all its files in `folder`, for --debug.
void make_one_worker(job::Config& config, const std::filesystem::path& folder);

}  // namespace teson::controller
