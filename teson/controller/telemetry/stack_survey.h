#pragma once

#include <filesystem>
#include <functional>
#include <map>
#include <string>
#include <vector>

#include "teson/actor/call.h"
#include "teson/base/storage_thread.h"

namespace teson::controller {

/// Collects the stacks of all ranks without blocking, and appends them to a log. One thread.
class StackSurvey {
 public:
  using Stacks = std::vector<std::string>;
  using Calls = std::map<int, actor::CallOne<Stacks>>;  ///< by worker
  using Done = std::function<void(const std::string& grouped)>;

  StackSurvey(StorageThread& storage, std::filesystem::path log)
      : storage_(storage), log_(std::move(log)) {}

  void ask_with(std::function<Calls()> ask) { ask_ = std::move(ask); }
  /// Starts a survey, or joins the one under way.
  void take(Done done = [](const std::string&) {});
  void tick();
  bool awaits(int replica, int shards) const;
  /// Groups stacks that are given by rank, and logs them.
  std::string record(const std::map<int, std::string>& stacks) const;
  /// What a replica's workers have answered in the latest survey, grouped.
  std::string stacks_of(int replica, int shards) const;
  /// The same by worker. A worker that has not answered is left out.
  std::map<int, std::string> answers_of(int replica, int shards) const;

 private:
  StorageThread& storage_;
  const std::filesystem::path log_;
  std::function<Calls()> ask_ = [] { return Calls(); };
  Calls calls_;
  std::map<int, Stacks> answers_;
  std::vector<Done> waiting_;
};

}  // namespace teson::controller
