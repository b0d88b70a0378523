#include "teson/torchrun/default_folder.h"

#include <fstream>
#include <utility>

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/hash.h"
#include "teson/hosts/programs.h"
#include "teson/job/run_folder.h"

namespace teson::torchrun {
namespace {

constexpr auto claims_folder = ".claims";

// A controller that has taken over from another holds the run's lock, but no claim.
bool has_living_controller(const job::RunPaths& paths) {
  const auto lock = open_file(paths.lock(), O_RDWR);
  return lock && try_lock(lock->get(), paths.lock()) == false;
}

}  // namespace

DefaultFolder::DefaultFolder(std::string name, const std::string& endpoint)
    : name_(std::move(name)) {
  if (::access(file_exists(parent_) ? parent_.c_str() : ".", W_OK) != 0) {
    std::string state = hosts::variable("XDG_STATE_HOME");
    if (state.empty()) state = hosts::variable("HOME") + "/.local/state";
    std::error_code code;
    const std::string here = std::filesystem::current_path(code);
    parent_ = fmt::format("{}/teson/{:016x}", state, hash64(here));
  }
  if (!endpoint.empty())
    pointer_ = parent_ / claims_folder / fmt::format("{:016x}", hash64(endpoint));
}

std::filesystem::path DefaultFolder::first() const {
  const job::RunPaths earlier{"runs/" + name_};
  return file_exists(earlier.config()) ? earlier.dir : parent_ / name_;
}

Result<std::filesystem::path> DefaultFolder::claim() {
  if (const auto made = make_folders(parent_ / claims_folder); !made)
    return fail(ErrorKind::invalid,
                made.error().message + "; name a writable folder with --run-dir");
  // Scripts and experiment trackers ask git whether the working tree is clean.
  if (const auto ignored = parent_ / ".gitignore"; !file_exists(ignored))
    std::ofstream(ignored) << "*\n";
  for (int number = 1;; ++number) {
    auto folder = number == 1 ? first() : parent_ / fmt::format("{}-{}", name_, number);
    const auto file = parent_ / claims_folder / folder.filename();
    TESON_TRY(claim_, open_file(file, O_RDWR | O_CREAT));
    // RunFolder::open explains a file system that has no locks.
    if (try_lock(claim_.get(), file) == false || has_living_controller({folder})) continue;
    if (!pointer_.empty()) TESON_TRY_VOID(write_file_atomic(pointer_, folder.string()));
    return folder;
  }
}

std::filesystem::path DefaultFolder::of_controller() const {
  return read_file(pointer_).value_or(first());
}

bool DefaultFolder::has_had_controller() const {
  return file_exists(pointer_);
}

}  // namespace teson::torchrun
