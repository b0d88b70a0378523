#include "apps/worker/check_exported.h"

#include <fmt/format.h>

#include "apps/worker/exit_status.h"
#include "teson/engine/exported/exported_engine.h"

namespace teson::apps {

int run_check_exported(const std::string& config_text, const std::string& folder) {
  const auto config = job::parse_config(config_text, "the configuration");
  if (!config) return exit_status(fail(config.error()));
  if (const auto checked = engine::check_exported(*config, folder); !checked)
    fmt::print("{}\n", checked.error().message);
  return 0;
}

}  // namespace teson::apps
