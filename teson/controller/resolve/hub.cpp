#include "teson/controller/resolve/hub.h"

#include <algorithm>
#include <cctype>

#include <nlohmann/json.hpp>

#include "teson/base/contains.h"
#include "teson/base/url.h"
#include "teson/console/output.h"
#include "teson/data/python_helper.h"

namespace teson::controller {
namespace fs = std::filesystem;
namespace {

// Whether a revision is a full commit hash rather than a branch or tag.
bool is_commit(const std::string& revision) {
  return revision.size() == 40 &&
         revision.find_first_not_of("0123456789abcdef") == std::string::npos;
}

}  // namespace

bool is_hub_name(const std::string& name) {
  const auto is_word = [](unsigned char letter) { return std::isalnum(letter) != 0; };
  const auto is_allowed = [&](char letter) { return is_word(letter) || contains("-_./", letter); };
  if (name.empty() || !is_word(name.front()) || !std::ranges::all_of(name, is_allowed) ||
      std::ranges::count(name, '/') > 1 || name.ends_with('/') || name.ends_with(".json"))
    return false;
  std::error_code code;
  return !fs::exists(fs::symlink_status(name.substr(0, name.find('/')), code));
}

Result<fs::path> download(const HubRequest& request, const std::stop_token& stop) {
  const nlohmann::json command = {
      {"command", "download"}, {"revision", request.revision}, {"weights", request.weights}};
  TESON_TRY(const auto folder,
            data::PythonHelper(request.python, stop).fetch(command, request.name));
  return fs::absolute(folder);
}

void HubReference::settle(const std::string& name_before,
                          const std::string& revision_before) const {
  if (name.empty() || is_url(name)) return;
  if (name == name_before && !revision_before.empty()) {
    if (is_commit(revision)) return;
    if (!revision.empty())
      console::tell("{}: the run keeps commit {}, wherever '{}' points now\n", key, revision_before,
                    revision);
    revision = revision_before;
  } else if (revision.empty()) {
    const std::string path = fs::absolute(name).string();
    if (path != name_before && is_hub_name(name)) {
      revision = "main";
    } else {
      name = path;
    }
  }
}

Result<fs::path> HubReference::locate(const std::string& python, const std::stop_token& stop,
                                      bool weights) const {
  if (revision.empty()) return fs::path(name);
  auto folder = download({name, revision, weights, python}, stop);
  if (!folder) return fail(folder.error().in(key));
  revision = folder->filename().string();
  return folder;
}

}  // namespace teson::controller
