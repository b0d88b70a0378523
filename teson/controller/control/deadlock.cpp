#include "teson/controller/control/deadlock.h"

#include <algorithm>
#include <initializer_list>
#include <ranges>
#include <string_view>

#include "teson/base/contains.h"
#include "teson/base/lines.h"
#include "teson/job/diagnostics.h"

namespace teson::controller {
namespace {

// A part of a file's path, and a function's name unless any will do.
struct FramePattern {
  std::string_view file;
  std::string_view function{};
};

bool has_frame(std::string_view stack, std::initializer_list<FramePattern> patterns) {
  while (!stack.empty()) {
    const std::string_view line = take_line(stack);
    const std::string_view function = line.substr(line.rfind(' ') + 1);
    for (const FramePattern& each : patterns) {
      if (contains(line, each.file) && (each.function.empty() || each.function == function))
        return true;
    }
  }
  return false;
}

bool is_in_pass(const std::string& stack) {
  return has_frame(stack, {{"/torch/nn/modules/module.py"},
                           {"/torch/autograd/"},
                           {"/torch/optim/optimizer.py"},
                           {"/transformers/trainer.py", "training_step"}});
}

// These use locks, but wait for a thread or process that may itself be reading.
bool awaits_data(const std::string& stack) {
  return contains(stack, job::awaits_server_mark) ||
         has_frame(stack, {{"/queue.py"},
                           {"/concurrent/futures/_base.py"},
                           {"/multiprocessing/pool.py"},
                           {"/multiprocessing/queues.py"},
                           {"/multiprocessing/synchronize.py"},
                           {"/fsspec/asyn.py"},
                           {"/threading.py", "join"}});
}

// A wait for a socket or for storage has another kernel function.
bool is_blocked(const std::string& stack) {
  constexpr std::string_view kernel_mark = "kernel: ";
  const std::size_t at = stack.find(kernel_mark);
  if (at == std::string::npos || awaits_data(stack)) return false;
  std::string_view rest = std::string_view(stack).substr(at);
  const std::string_view wait = take_line(rest);
  // Outside a pass, a sleep may be the backoff of a read that is tried again.
  return contains(wait, "futex") || (contains(wait, "nanosleep") && is_in_pass(stack));
}

}  // namespace

bool is_deadlock(const std::map<int, std::string>& stacks) {
  const auto texts = std::views::values(stacks);
  return std::ranges::all_of(texts, is_blocked) && std::ranges::any_of(texts, is_in_pass);
}

}  // namespace teson::controller
