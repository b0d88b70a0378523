#pragma once

#include <functional>

#include "teson/actor/system.h"
#include "teson/base/error.h"
#include "teson/controller/admin/size_request.h"
#include "teson/controller/telemetry/stack_survey.h"
#include "teson/hosts/event_queue.h"

namespace teson::controller {

/// What a request would do to the job. `from` is 0 at the start of a session.
struct SizeChange {
  int from = 0;  ///< replicas
  int to = 0;
  int nodes = 0;  ///< that they need; 0: this host alone
};
/// `invalid` if the workers would not fit their memory. It may take seconds. Threads: any.
using SizeCheck = std::function<Result<void>(const SizeChange&)>;

/// Answers the admin requests of `teson scale`, `drain`, `stacks`, `save` and `profile`.
struct SizeEndpoint {
  hosts::EventQueue& queue;
  /// These run on the queue's thread; only `resize` changes anything.
  std::function<Result<SizeChange>(const SizeRequest&)> preview;
  std::function<Result<JobSize>(const SizeRequest&)> resize;
  SizeCheck check;  ///< may be empty
  StackSurvey& stacks;
  /// These run on the queue's thread too, and reply with a folder and with tables.
  using Reply = std::function<void(const Result<std::string>&)>;
  std::function<void(Reply)> save;
  std::function<void(Reply)> profile;

  /// An actor::AdminHandler.
  std::optional<Result<std::string>> operator()(std::string_view line, int cancel_fd) const;
};

}  // namespace teson::controller
