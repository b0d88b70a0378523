#pragma once

#include <filesystem>
#include <string>
#include <vector>

#include "teson/base/error.h"

namespace teson::report {

/// Joins words into a command that a shell reads as those words.
using ShellCommand = std::string (*)(const std::vector<std::string>& words);

/// A page (HTML) about runs, given by their folders, laid over each other: curves, spikes,
/// failures, where the time went, and what differs between their configurations. It needs no other
/// file and no network. Under 1 MB for a few runs, however long they are. `invalid` if a folder is
/// no run's.
Result<std::string> make_page(const std::vector<std::filesystem::path>& runs,
                              ShellCommand shell_command);

}  // namespace teson::report
