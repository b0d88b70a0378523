#pragma once

#include <filesystem>
#include <functional>
#include <list>
#include <memory>
#include <optional>
#include <string>
#include <vector>

namespace teson::hosts {

/// Gives `teson host --join -` its line of input, for an agent that is started again.
inline constexpr const char* owner_variable = "TESON_AGENT_OWNER";

/// A command that runs a host agent somewhere (ssh, srun), and ends when its standard input does.
struct AgentCommand {
  std::string where;  ///< "host n2", for messages
  std::vector<std::string> words;
  std::string input;               ///< a line that it reads first
  std::filesystem::path log_file;  ///< standard output and error, appended
  /// Once it has ended: whether somebody did that who wants no other. None: that is not known yet.
  /// Empty: nobody does.
  std::function<std::optional<bool>()> is_cancelled{};
  /// The words for a further start, if they may have changed.
  std::function<std::vector<std::string>()> words_again{};
};

/// Keeps such commands running: starts one again that ends, after a second at first, later after
/// half a minute, unless it was cancelled. They end with this object, or with this process however
/// that ends.
class Agents {
 public:
  /// `say`: a line for people. `cancelled`: one of them was. Both on threads of this object.
  Agents(std::vector<AgentCommand> commands, std::function<void(const std::string& line)> say,
         std::function<void()> cancelled);
  /// Ends their input and waits for them; who stays for 5 s is killed.
  ~Agents();
  Agents(const Agents&) = delete;
  Agents& operator=(const Agents&) = delete;

 private:
  class Keeper;
  std::list<std::unique_ptr<Keeper>> keepers_;
};

}  // namespace teson::hosts
