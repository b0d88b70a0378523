#include "teson/cluster/hub.h"

#include <algorithm>
#include <cctype>

#include <nlohmann/json.hpp>

#include "teson/data/python_helper.h"

namespace teson::cluster {
namespace fs = std::filesystem;

bool is_hub_name(const std::string& name) {
  const auto is_word = [](unsigned char letter) { return std::isalnum(letter) != 0; };
  const auto is_allowed = [&](char letter) {
    return is_word(letter) || std::string_view("-_./").find(letter) != std::string_view::npos;
  };
  if (name.empty() || !is_word(name.front()) || !std::ranges::all_of(name, is_allowed) ||
      std::ranges::count(name, '/') > 1 || name.ends_with('/') || name.ends_with(".json"))
    return false;
  std::error_code code;
  return !fs::exists(fs::symlink_status(name.substr(0, name.find('/')), code));
}

bool is_commit(const std::string& revision) {
  return revision.size() == 40 &&
         revision.find_first_not_of("0123456789abcdef") == std::string::npos;
}

Result<fs::path> download(const HubRequest& request, const std::stop_token& stop) {
  const nlohmann::json command = {
      {"command", "download"}, {"revision", request.revision}, {"weights", request.weights}};
  TESON_TRY(const auto folder,
            data::PythonHelper(request.python, stop).fetch(command, request.name));
  return fs::absolute(folder);
}

}  // namespace teson::cluster
