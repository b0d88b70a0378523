#pragma once

// An allocation of teson.job is a folder, and agents (`teson host --join FOLDER --rank N`) that
// outlive programs. They serve whichever program has left its attachment in the folder.

#include <atomic>
#include <cstdint>
#include <filesystem>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <utility>

#include "teson/actor/endpoints.h"
#include "teson/base/error.h"

namespace teson::hosts {

/// Changes to an environment. A name without a value is removed.
using VariableChanges = std::map<std::string, std::optional<std::string>>;

/// What a program tells the agents of an allocation.
struct Attachment {
  std::string address;
  std::string secret;
  VariableChanges variables;  ///< to the agents' environment, which their procs inherit
  bool operator==(const Attachment&) const = default;
};

/// The file holds the address, the secret, and then NAME=VALUE or NAME for each variable. A zero
/// byte ends each of these fields.
Result<Attachment> parse_attachment(std::string_view bytes);
/// Replaces the folder's attachment atomically, with a file that only its owner can read.
Result<void> write_attachment(const std::filesystem::path& folder, const Attachment& attachment);
/// `invalid` if the file belongs to another user or is open to others, since whoever writes it can
/// run code on the hosts.
Result<Attachment> read_attachment(const std::filesystem::path& folder);
void remove_attachment(const std::filesystem::path& folder);

/// Changes this process's environment, and returns the changes that undo that.
VariableChanges change_variables(const VariableChanges& changes);

struct AllocationPlace {
  std::string folder;  ///< empty for an agent outside any allocation
  std::uint64_t rank = 0;
};

/// The actor in each agent that says where the agent belongs.
class AllocationMember {
 public:
  /// `is_dismissed` outlives this object.
  AllocationMember(AllocationPlace place, std::atomic<bool>& is_dismissed)
      : place_(std::move(place)), is_dismissed_(is_dismissed) {}
  AllocationPlace place() { return place_; }
  /// Makes the agent leave this program, and wait for the next one.
  void dismiss() { is_dismissed_ = true; }
  using endpoints = actor::Endpoints<&AllocationMember::place, &AllocationMember::dismiss>;

 private:
  const AllocationPlace place_;
  std::atomic<bool>& is_dismissed_;
};

}  // namespace teson::hosts
