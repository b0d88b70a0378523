#include "teson/hosts/launchers/launchers.h"

#include <algorithm>
#include <array>

#include "teson/hosts/launchers/kubernetes/kubernetes_launcher.h"
#include "teson/hosts/launchers/slurm/slurm_launcher.h"

namespace teson::hosts {
namespace {

const Launcher* first_launcher(const auto& fits) {
  const auto all = launchers();
  const auto found = std::ranges::find_if(all, fits);
  return found == all.end() ? nullptr : *found;
}

}  // namespace

// They are never destroyed, since threads may still use them while the process exits.
std::span<const Launcher* const> launchers() {
  static const std::array all{kubernetes_launcher().release(), slurm_launcher().release()};
  return all;
}

const Launcher& own_launcher() {
  static const Launcher* const none = new Launcher;
  const Launcher* const own = first_launcher(&Launcher::is_inside);
  return own != nullptr ? *own : *none;
}

const Launcher* batch_launcher() {
  static const Launcher* const found = first_launcher(&Launcher::takes_batch_jobs);
  return found;
}

const Launcher* find_launcher(std::string_view name) {
  return first_launcher([name](const Launcher* each) { return each->name() == name; });
}

}  // namespace teson::hosts
