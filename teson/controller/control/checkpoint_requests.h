#pragma once

#include <cstdint>
#include <utility>
#include <vector>

#include "teson/controller/control/size_endpoint.h"
#include "teson/job/reports.h"

namespace teson::controller {

/// The requests of `teson save`, each of which waits for the checkpoint of a later step than the
/// run had when it came. Pure.
class CheckpointRequests {
 public:
  using Reply = SizeEndpoint::Reply;  ///< gets the checkpoint's folder

  void add(std::int64_t step, Reply reply) { waiting_.push_back({step, std::move(reply)}); }
  /// Answers those that this checkpoint settles.
  void ended(const job::CheckpointReport& report);
  /// If so, the workers are to be asked again after any checkpoint, and after a restart.
  bool are_waiting() const { return !waiting_.empty(); }

 private:
  struct Request {
    std::int64_t step = 0;
    Reply reply;
  };
  std::vector<Request> waiting_;
};

}  // namespace teson::controller
