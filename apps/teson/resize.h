#pragma once

#include <string>

#include "teson/cluster/size_request.h"

namespace CLI {
class App;
}

namespace teson::apps {

/// What `teson scale` and `teson drain` have in common.
struct ResizeArguments {
  std::string run;
  cluster::SizeRequest request;
  bool no_wait = false;
  bool json = false;
};

void add_resize_options(CLI::App& command, ResizeArguments& arguments);

/// Sends the request, waits until no replica is starting or leaving, and prints the job's size.
/// Returns an ExitStatus.
int resize(const ResizeArguments& arguments);

}  // namespace teson::apps
