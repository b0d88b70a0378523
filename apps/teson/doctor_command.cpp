#include <cerrno>
#include <chrono>
#include <cstdlib>
#include <filesystem>
#include <string>
#include <string_view>
#include <system_error>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>
#include <gnu/libc-version.h>
#include <sys/utsname.h>

#include "apps/teson/commands.h"
#include "teson/base/file_exists.h"
#include "teson/base/lines.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/console/terminal_text.h"
#include "teson/data/installed_python.h"
#include "teson/hosts/health/fabric_check.h"
#include "teson/hosts/health/gpu_health.h"
#include "teson/hosts/installed_torch.h"
#include "teson/hosts/launchers/launchers.h"
#include "teson/hosts/limits.h"
#include "teson/hosts/local_gpus.h"
#include "teson/hosts/programs.h"
#include "teson/job/run_lock.h"
#include "teson/reliability/health.h"

namespace teson::apps {
namespace {
namespace fs = std::filesystem;

constexpr Duration doctor_answer_max = std::chrono::minutes(1);

// It imports none of them, which would take many seconds.
constexpr const char* package_listing = R"py(
import importlib.metadata as metadata, platform, sys
print(platform.python_version(), sys.executable)
for name in "torch transformers peft trl huggingface_hub tokenizers pyarrow numpy jinja2".split():
    try:
        print(name, metadata.version(name))
    except metadata.PackageNotFoundError:
        print(name, "is not installed")
)py";

/// Prints a table of subjects, and remembers whether any has a problem.
class Checkup {
 public:
  void show(std::string_view subject, const Result<std::string>& found) {
    has_problem_ |= !found;
    const std::string text = found ? *found : "PROBLEM: " + found.error().message;
    for (std::string_view rest = text; !rest.empty(); subject = "")
      fmt::print("{:<11} {}\n", subject, console::printable(std::string(take_line(rest))));
  }
  bool has_problem() const { return has_problem_; }

 private:
  bool has_problem_ = false;
};

Result<std::string> answer_of(const std::vector<std::string>& command) {
  return hosts::output_of(command, "", now() + doctor_answer_max);
}

std::string describe_system() {
  utsname system{};
  ::uname(&system);
  return fmt::format("{} {} {}, glibc {}", system.sysname, system.release, system.machine,
                     ::gnu_get_libc_version());
}

// Does what a run does, in a temporary folder.
Result<std::string> try_storage(const fs::path& folder) {
  std::string scratch = folder / ".teson-doctor-XXXXXX";
  if (::mkdtemp(scratch.data()) == nullptr) return fail_errno("write in", folder, errno);
  checkpoint::SystemDisk disk;
  const auto probed = job::RunLock::take(scratch, "lock", scratch, "").and_then([&](const auto&) {
    return checkpoint::Store(scratch, disk).probe();
  });
  std::error_code code;
  fs::remove_all(scratch, code);
  TESON_TRY_VOID(probed);
  TESON_TRY(const auto free_bytes, disk.free_bytes(folder));
  return fmt::format("'{}' can lock files and rename folders, and has {:.1f} GB free",
                     folder.string(), static_cast<double>(free_bytes) / 1e9);
}

void check_limits(Checkup& checkup) {
  static constexpr int large_job_workers = 1024;
  checkup.show("limits", hosts::check_open_files(1, 0).map([] {
    const auto large = hosts::check_open_files(large_job_workers, 0);
    return large ? std::string("enough open files")
                 : fmt::format("with {} workers, {}", large_job_workers, large.error().message);
  }));
  checkup.show("", hosts::memory_limit_advice(""));
}

void check_schedulers(Checkup& checkup) {
  for (const hosts::Launcher* launcher : hosts::launchers()) {
    const auto commands = launcher->checkup_commands();
    const auto version = answer_of(commands.front());
    if (!version) continue;
    checkup.show(commands.front().front(), *version);
    for (std::size_t i = 1; i < commands.size(); ++i)
      checkup.show("", answer_of(commands[i]));
  }
}

// Only the worker and its engines are bound to one release of torch. Without them, the other
// commands still work, so that is no problem of the installation.
Result<std::string> check_worker(Checkup& checkup) {
  const bool is_built = file_exists(hosts::program_folder() / "teson-worker");
  const auto libtorch = hosts::torch_library_path();
  if (!is_built || (!libtorch && libtorch.error().kind == ErrorKind::invalid)) {
    checkup.show("commands",
                 fmt::format("torchrun and run work here, and launch with torch 2.7 or newer\n"
                             "train does not: {}",
                             libtorch ? "this build has no libtorch" : libtorch.error().message));
    return hosts::has_gpu_driver() ? hosts::describe_gpus(data::choose_python(""))
                                   : "no GPU driver";
  }
  const auto devices = hosts::ask_worker({"devices"}, doctor_answer_max);
  if (devices) checkup.show("commands", "torchrun, launch, train and run work here");
  return devices;
}

ExitStatus run_doctor(const std::string& folder) {
  Checkup checkup;
  checkup.show("teson", fmt::format("{} in '{}'", version_text, hosts::program_folder().string()));
  checkup.show("system", describe_system());
  checkup.show("python", answer_of({data::choose_python(""), "-c", package_listing}));
  const auto devices = check_worker(checkup);
  checkup.show("devices", devices);
  if (hosts::count_gpus(devices.value_or("")) > 0) {
    for (const std::string& line : hosts::describe_fabric({}))
      checkup.show("fabric", line);
    // It imports torch, which can take minutes on a shared file system.
    checkup.show("triton",
                 hosts::output_of(data::python_command("teson.common.checks.triton_check"), "",
                                  now() + 5 * doctor_answer_max));
  }
  check_limits(checkup);
  checkup.show("storage", try_storage(folder));
  check_schedulers(checkup);
  for (const auto& findings :
       {reliability::Examination(folder, std::chrono::hours(24)).look(), hosts::examine_gpus(0)}) {
    for (const auto& [is_sick, text] : findings)
      checkup.show("health", is_sick ? fail(ErrorKind::failed, text) : Result<std::string>(text));
  }
  return checkup.has_problem() ? ExitStatus::failed : ExitStatus::done;
}

}  // namespace

void add_doctor(Commands& commands) {
  auto [command, folder] = commands.add(
      "doctor",
      "Print what a bug report needs, and check versions, limits, storage and scheduler. Exit "
      "status 1 if there is a problem",
      run_doctor);
  *folder = ".";
  command->add_option("folder", *folder, "Directory in which runs will be kept")
      ->check(CLI::ExistingDirectory)
      ->capture_default_str();
}

}  // namespace teson::apps
