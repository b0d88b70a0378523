#pragma once

#include <string>
#include <vector>

namespace teson {

/// The words as execve(2) takes its arguments or its environment, with a null pointer at the end.
/// They must outlive the result, and nobody may write through it.
inline std::vector<char*> argv_of(const std::vector<std::string>& words) {
  std::vector<char*> argv;
  for (const std::string& word : words)
    argv.push_back(const_cast<char*>(word.c_str()));
  argv.push_back(nullptr);
  return argv;
}

}  // namespace teson
