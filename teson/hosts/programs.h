#pragma once

#include <filesystem>
#include <map>
#include <string>
#include <vector>

#include <sys/types.h>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/base/fd.h"

namespace teson::hosts {

/// How `teson` ends. Documented in README and --help.
enum ExitStatus { done = 0, failed = 1, user_error = 2, interrupted = 130 };

/// In the environment of `lighthouse` and `train`: the secret of a run, 64 hexadecimal digits. Not
/// on the command line, where every user of the machine could read it.
inline constexpr const char* secret_variable = "TESON_JOB_SECRET";

/// The value of an environment variable; empty if it is not set.
std::string variable(const char* name);

/// The values of variables that are given as NAME=VALUE, or as the NAME of one of this process.
std::map<std::string, std::string> named_variables(const std::vector<std::string>& given);

/// The folder of the running program, where teson and teson-worker lie side by side.
std::filesystem::path program_folder();

/// A word as a POSIX shell reads it.
std::string shell_word(const std::string& word);

/// The same for a command, with quotes only where they are needed.
std::string shell_command(const std::vector<std::string>& words);

/// `teson` as the start of a shell command for another host, with this process's TESON_TLS_*
/// variables: ssh does not forward them, and SLURM may not.
std::string remote_teson(const std::filesystem::path& programs = program_folder());

/// What a child gets as its standard descriptors: this process's own unless others are named.
struct ChildFiles {
  int input = 0;
  int output = 1;
  int errors = 2;
  /// The signals of a run (job/run_signals.h) do nothing to it, whoever sends them.
  bool outlives_signals = false;
  bool has_own_group = false;  ///< of processes; `outlives_signals` implies it
};

struct Pipe {
  Fd read, write;
};
/// Children inherit neither end unless ChildFiles names it.
Result<Pipe> open_pipe();

/// Starts a program, which is looked for as a shell does. Somebody must wait for it.
Result<pid_t> start_child(const std::vector<std::string>& words, const ChildFiles& files = {});
/// `failed`, naming it, unless it ends with status 0.
Result<void> wait_child(pid_t pid, const std::string& name);
/// Both: with this process's input and output.
Result<void> run_child(const std::vector<std::string>& words);
/// One that hangs in the kernel cannot be killed, and is not waited for.
void kill_child(pid_t pid, const std::string& name);
/// What a program prints, given a short input. `failed`, with that and what it said to standard
/// error, unless it ends with status 0; `timed_out` if it has not ended by the deadline: then it is
/// killed.
Result<std::string> output_of(const std::vector<std::string>& words, const std::string& input = "",
                              Instant deadline = Instant::max());

}  // namespace teson::hosts
