#include "teson/controller/telemetry/stack_survey.h"

#include <fstream>

#include "teson/controller/telemetry/stack_groups.h"
#include "teson/job/records.h"

namespace teson::controller {

void StackSurvey::take(Done done) {
  waiting_.push_back(std::move(done));
  if (waiting_.size() > 1) return;
  answers_.clear();
  calls_ = ask_();
}

void StackSurvey::tick() {
  for (auto& [worker, call] : calls_)
    if (call.done()) answers_[worker] = call.wait().value_or(Stacks());
  if (waiting_.empty() || answers_.size() < calls_.size()) return;
  std::size_t width = 1;  // the ranks of a worker that has not answered
  for (const auto& [worker, stacks] : answers_)
    width = std::max(width, stacks.size());
  std::map<int, std::string> all;
  int further_ranks = 0;
  for (const auto& [worker, stacks] : answers_) {
    for (const std::string& stack : stacks.empty() ? Stacks(width) : stacks)
      all[worker + further_ranks++] =
          stack.empty() ? "no stack: it is starting, stopped, dead, or in the kernel" : stack;
    --further_ranks;
  }
  const std::string text = all.empty() ? "no rank is running\n" : record(all);
  for (const Done& done : std::exchange(waiting_, {}))
    done(text);
}

bool StackSurvey::awaits(int replica, int shards) const {
  for (int worker = replica * shards; worker < (replica + 1) * shards; ++worker)
    if (calls_.contains(worker) && !answers_.contains(worker)) return true;
  return false;
}

std::string StackSurvey::record(const std::map<int, std::string>& stacks) const {
  std::string text = group_stacks(stacks);
  const auto append = [log = log_, entry = job::iso_time(wall_ns()) + '\n' + text] {
    std::ofstream(log, std::ios::app) << entry;
  };
  if (!storage_.is_full()) storage_.post(append, text.size());
  storage_.wait();
  return text;
}

std::string StackSurvey::stacks_of(int replica, int shards) const {
  return group_stacks(answers_of(replica, shards));
}

std::map<int, std::string> StackSurvey::answers_of(int replica, int shards) const {
  std::map<int, std::string> some;
  for (const auto& [worker, stacks] : answers_)
    if (worker / shards == replica && !stacks.empty()) some[worker] = stacks.front();
  return some;
}

}  // namespace teson::controller
