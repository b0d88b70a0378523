#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>

#include "teson/torchrun/resumption.h"
#include "teson/torchrun/save_requests.h"
#include "teson/torchrun/shared_job.h"

namespace teson::torchrun {

/// Decides when the ranks of one attempt are asked to save: on a timer, and before the attempt
/// leaves its hosts for a stop or a move. SaveRequests carries out each request.
class SaveSchedule {
 public:
  /// All three outlive the schedule.
  SaveSchedule(SharedJob& job, const Nodes& nodes, Resumption& resumption)
      : job_(job), nodes_(nodes), resumption_(resumption) {}

  /// To be called with every report of a rank.
  void on_report(RankReport kind, JsonFields& message);
  /// Tells all ranks of a checkpoint that one of them begins to write.
  void announce(const Save& save);
  bool can_save() const { return requests_.are_possible(progress().world_size()); }
  /// Whether only the script's own calls of teson.should_save() can answer a request.
  bool is_for_script() const { return requests_.are_for_script(); }

  // The ranks must be running for the next three.
  void request();
  /// After a step: asks for a snapshot, or for the script's own save, if the time has come.
  void request_if_due(bool is_allowed);
  /// Asks for a save if one is needed, and returns whether the ranks may be ended now. A move can
  /// wait for the script's next checkpoint, but a stop cannot.
  bool may_leave(bool is_stop);
  /// The reason to leave has passed.
  void stay() { leaving_.reset(); }

 private:
  /// Where the job stood when it was asked to leave.
  struct Leaving {
    std::size_t saves = 0;
    std::int64_t step = 0;
  };

  const Progress& progress() const { return resumption_.progress(); }
  /// A number that grows with each complete save that answers a request.
  std::size_t saves() const;
  bool has_saved_for_leaving() const;

  SharedJob& job_;
  const Nodes& nodes_;
  Resumption& resumption_;
  SaveRequests requests_;
  std::optional<Leaving> leaving_;
  std::int64_t announced_step_ = 0;
};

}  // namespace teson::torchrun
