#include "teson/hosts/launchers/kubernetes/pod_options.h"

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <string_view>

#include <fmt/format.h>
#include <nlohmann/json.hpp>
#include <openssl/evp.h>

#include "teson/base/json.h"
#include "teson/base/parse_number.h"

namespace teson::hosts {
namespace {

using Json = nlohmann::ordered_json;

Failure malformed(const char* option, const char* form, const std::string& found) {
  return fail(ErrorKind::invalid, "{}: expected {}; found '{}'", option, form, found);
}

bool is_gpu_resource(std::string_view name) {
  return name.ends_with("/gpu");
}

Result<Json> pairs_of(const std::vector<std::string>& texts, const char* option, const char* form) {
  Json pairs = Json::object();
  for (const std::string& text : texts) {
    const std::size_t middle = text.find('=');
    if (middle == std::string::npos || middle == 0) return malformed(option, form, text);
    pairs[text.substr(0, middle)] = text.substr(middle + 1);
  }
  return pairs;
}

Result<Json> toleration_of(const std::string& text) {
  const std::string taint = text.substr(0, text.find(':'));
  const std::string effect = text.substr(std::min(taint.size() + 1, text.size()));
  const std::string key = taint.substr(0, taint.find('='));
  if (key.empty() || (taint != text && effect != "NoSchedule" && effect != "PreferNoSchedule" &&
                      effect != "NoExecute"))
    return malformed("--toleration", "KEY[=VALUE][:EFFECT], such as team=ml:NoSchedule", text);
  Json toleration = {{"key", key}, {"operator", key == taint ? "Exists" : "Equal"}};
  if (key != taint) toleration["value"] = taint.substr(key.size() + 1);
  if (!effect.empty()) toleration["effect"] = effect;
  return toleration;
}

/// Of a quantity such as "96", "0.5" or "500m"; 0 for any other.
std::int64_t millicores_of(std::string_view text) {
  const bool is_milli = text.ends_with('m');
  if (is_milli) text.remove_suffix(1);
  const double amount = parse_number<double>(text).value_or(0) * (is_milli ? 1 : 1000);
  return amount > 0 && amount < 1e9 ? std::llround(amount) : 0;
}

// The controller prepares the corpus before any worker runs, so it may use as much as they do. It
// reserves only a share of their CPUs, which keeps the lighthouse responsive.
void split_resources(const Json& limits, PodOptions& options) {
  Json workers = {{"limits", limits}};
  Json controller = Json::object();
  for (const char* const name : {"cpu", "memory", "ephemeral-storage"}) {
    if (!limits.contains(name)) continue;
    controller["limits"][name] = limits[name];
    controller["requests"][name] = "0";
  }
  if (const std::int64_t all = millicores_of(limits.value("cpu", "")); all > 0) {
    const std::int64_t share = std::min<std::int64_t>(all / 4, 1000);
    controller["requests"]["cpu"] = fmt::format("{}m", share);
    workers["requests"]["cpu"] = fmt::format("{}m", all - share);
  }
  options.resources = dump_json(Json{{"limits", limits}});
  options.worker_resources = dump_json(workers);
  options.controller_resources = dump_json(controller);
}

struct Volumes {
  Json sources = Json::array();
  Json mounts = Json::array();

  void add(const std::string& name, const std::string& path, const char* kind, Json source) {
    sources.push_back({{"name", name}, {kind, std::move(source)}});
    mounts.push_back({{"name", name}, {"mountPath", path}});
  }
  bool has(const std::string& path) const {
    return std::ranges::any_of(mounts,
                               [&](const Json& mount) { return mount["mountPath"] == path; });
  }
};

std::string base64(const std::string& bytes) {
  std::string text((bytes.size() + 2) / 3 * 4, '\0');
  EVP_EncodeBlock(reinterpret_cast<unsigned char*>(text.data()),
                  reinterpret_cast<const unsigned char*>(bytes.data()),
                  static_cast<int>(bytes.size()));
  return text;
}

void add_variables(const PodsWanted& wanted, const std::string& name, Json& data,
                   PodOptions& options) {
  for (const auto& [variable, value] : wanted.variables) {
    const std::string key = "env." + variable;
    if (value) data[key] = base64(*value);
    const Json source = {{"secretKeyRef", {{"name", name}, {"key", key}}}};
    options.variables.push_back(dump_json({{"name", variable}, {"valueFrom", source}}));
  }
  Json sources =
      Json::array({{{"secretRef", {{"name", "teson-huggingface"}, {"optional", true}}}}});
  for (const std::string& secret : wanted.secrets)
    sources.push_back({{"secretRef", {{"name", secret}}}});
  options.variable_sources = dump_json(sources);
}

Result<Volumes> volumes_of(const PodsWanted& wanted, const std::string& name,
                           const std::string& file, Json& data) {
  Json items = Json::array({{{"key", file}, {"path", file}}});
  for (const auto& [path, text] : wanted.code) {
    const std::string key = fmt::format("code.{}", items.size());
    data[key] = base64(text);
    items.push_back({{"key", key}, {"path", fmt::format("{}/{}", script_copy_folder, path)}});
  }
  Volumes volumes;
  volumes.add("config", "/teson", "secret", {{"secretName", name}, {"items", items}});
  if (wanted.claim.empty()) {
    volumes.add("data", "/data", "emptyDir", Json::object());
  } else {
    volumes.add("data", "/data", "persistentVolumeClaim", {{"claimName", wanted.claim}});
  }
  if (gpus_of(wanted) > 0) volumes.add("pod", pod_folder, "emptyDir", Json::object());
  for (const std::string& text : wanted.volumes) {
    const std::size_t middle = text.find(":/");
    if (middle == std::string::npos || middle == 0 ||
        text.find(':', middle + 1) != std::string::npos)
      return malformed("--volume", "CLAIM:/MOUNT or /HOST/PATH:/MOUNT", text);
    const std::string source = text.substr(0, middle);
    const std::string path = text.substr(middle + 1);
    if (volumes.has(path)) return malformed("--volume", "a mount point that is not in use", text);
    const std::string volume = fmt::format("volume-{}", volumes.sources.size());
    if (source.starts_with('/')) {
      volumes.add(volume, path, "hostPath", {{"path", source}});
    } else {
      volumes.add(volume, path, "persistentVolumeClaim", {{"claimName", source}});
    }
  }
  // NCCL and DataLoader workers need more shared memory than the 64 MB that a container gets.
  if (!volumes.has("/dev/shm")) volumes.add("shm", "/dev/shm", "emptyDir", {{"medium", "Memory"}});
  // Scripts need it even if a policy makes the root file system read-only.
  if (!volumes.has("/tmp")) volumes.add("tmp", "/tmp", "emptyDir", Json::object());
  return volumes;
}

}  // namespace

int gpus_of(const PodsWanted& wanted) {
  if (wanted.gpus_per_node > 0) return wanted.gpus_per_node;
  for (const std::string_view limit : wanted.limits) {
    const std::size_t middle = limit.find('=');
    if (is_gpu_resource(limit.substr(0, middle)))
      return parse_number<int>(limit.substr(middle + 1)).value_or(0);
  }
  return 0;
}

Result<PodOptions> pod_options(const PodsWanted& wanted, const std::string& name,
                               const std::string& file) {
  TESON_TRY(Json limits, pairs_of(wanted.limits, "--limits", "NAME=AMOUNT, such as memory=64Gi"));
  std::string resource = wanted.gpu_resource;
  for (const auto& limit : limits.items()) {
    if (!is_gpu_resource(limit.key())) continue;
    resource = limit.key();
    if (limit.value() != std::to_string(gpus_of(wanted)))
      return malformed("--limits", "a number of GPUs that agrees with --gpus-per-node",
                       resource + "=" + limit.value().get<std::string>());
  }
  Json tolerations = Json::array();
  std::vector<int> groups = wanted.groups;
  if (const int gpus = gpus_of(wanted); gpus > 0) {
    limits[resource] = std::to_string(gpus);
    // GPU nodes are commonly tainted with the resource's name.
    tolerations.push_back({{"key", resource}, {"operator", "Exists"}, {"effect", "NoSchedule"}});
    // These are video, and the usual numbers of render, on Debian and Ubuntu.
    if (groups.empty() && resource.starts_with("amd.com/")) groups = {44, 109, 110, 992, 993};
  }
  for (const std::string& text : wanted.tolerations) {
    TESON_TRY(Json toleration, toleration_of(text));
    tolerations.push_back(std::move(toleration));
  }
  TESON_TRY(const Json selector, pairs_of(wanted.node_selectors, "--node-selector", "LABEL=VALUE"));
  Json data = Json::object();
  TESON_TRY(const Volumes volumes, volumes_of(wanted, name, file, data));
  PodOptions options{.tolerations = dump_json(tolerations),
                     .node_selector = dump_json(selector),
                     .groups = dump_json(groups),
                     .volumes = dump_json(volumes.sources),
                     .mounts = dump_json(volumes.mounts)};
  split_resources(limits, options);
  add_variables(wanted, name, data, options);
  options.secret_data = dump_json(data);
  return options;
}

}  // namespace teson::hosts
