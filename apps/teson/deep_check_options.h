#pragma once

#include <CLI/CLI.hpp>

#include "apps/teson/number_range.h"
#include "teson/hosts/deep_check.h"

namespace teson::apps {

/// Adds the options of the site's own health check, which all four commands have.
inline void add_deep_check_options(CLI::App& command, hosts::DeepCheck& check) {
  auto* option = command
                     .add_option("--deep-check", check.command,
                                 "Shell command that tests a host, such as 'dcgmi diag -r 2'. It "
                                 "runs before a host is used, and on a suspect after a failure")
                     ->type_name("COMMAND");
  command
      .add_option("--deep-check-timeout", check.timeout_s,
                  "Seconds after which the deep check is killed, without blaming the host")
      ->check(number_from(1, 86'400))
      ->capture_default_str()
      ->needs(option);
}

}  // namespace teson::apps
