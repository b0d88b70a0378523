#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "apps/teson/commands.h"
#include "teson/controller/session/session.h"

namespace teson::apps {

/// The options that `teson train` and `teson launch` share.
struct SessionArguments {
  std::vector<std::string> overrides;
  std::optional<std::int64_t> steps;
  std::string time;
  std::string run_dir;
  controller::SessionOptions session;
};

void add_session_options(CLI::App& command, SessionArguments& arguments);

/// Adds --profile and --profile-steps, after --debug.
void add_profiling(CLI::App& command, controller::SessionOptions& session);

/// Adds --env. `receivers` completes "Set a variable for".
void add_env_option(CLI::App& command, std::vector<std::string>& variables,
                    const std::string& receivers);

/// Adds --health. `remedy` says what `act` does.
void add_health_option(CLI::App& command, hosts::HealthMode& mode, const std::string& remedy);

/// Of a script's run: "train" for train.py, and "sft" for trl.scripts.sft.
std::string default_name(const std::string& script, bool is_module);

/// After parsing: completes `overrides` and `session`.
void settle(SessionArguments& arguments);

}  // namespace teson::apps
