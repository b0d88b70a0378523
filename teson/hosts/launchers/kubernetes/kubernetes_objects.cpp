#include "teson/hosts/launchers/kubernetes/kubernetes_objects.h"

#include <algorithm>
#include <cmath>
#include <string_view>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/contains.h"
#include "teson/base/json.h"
#include "teson/base/lines.h"
#include "teson/base/random.h"
#include "teson/hosts/launchers/kubernetes/pod_options.h"
#include "teson/hosts/launchers/scheduler.h"
#include "teson/hosts/programs.h"

namespace teson::hosts {
namespace {

// The first pod listens there.
constexpr int port = 4000;
// A host name has 63 letters at most; the pod's number is a part of it.
constexpr std::size_t name_bytes_max = 50;
// Beside the grace period, for what comes before and after.
constexpr int grace_more_seconds = 20;

constexpr const char* common_text = R"yaml(apiVersion: v1
kind: Secret
metadata:
  name: "{name}"
  labels: {labels}
data: {data}
stringData:
  {secret}
  {file}: {contents}
---
# Gives the first pod a name, by which the others find it.
apiVersion: v1
kind: Service
metadata:
  name: "{name}"
  labels: {labels}
spec:
  clusterIP: None
  # On a dual-stack cluster the first pod listens at one of its two addresses.
  ipFamilyPolicy: PreferDualStack
  publishNotReadyAddresses: true
  selector:
    batch.kubernetes.io/job-name: "{name}"
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: "{name}"
  labels: {labels}
)yaml";

constexpr const char* rights_text =
    R"yaml(# The run's pods remove one that Kubernetes has given up on an unreachable node, and add pods to the
# Job in the place of those on bad nodes.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: "{name}"
  labels: {labels}
rules:
- apiGroups: [""]
  resources: [pods]
  verbs: [get, list, delete, patch]
- apiGroups: [batch]
  resources: [jobs]
  resourceNames: ["{name}"]
  verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: "{name}"
  labels: {labels}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: "{name}"
subjects:
- kind: ServiceAccount
  name: "{name}"
)yaml";

constexpr const char* job_text = R"yaml(apiVersion: batch/v1
kind: Job
metadata:
  name: "{name}"
  labels: {labels}
  annotations:
    teson/digest: "{digest}"
spec:
  completionMode: Indexed
  completions: {pods}
  parallelism: {pods}
  # The run is over when its controller is, in the first pod.
  successPolicy:
    rules:
    - succeededIndexes: "0"
  # A pod that was evicted, preempted or lost is replaced. So is one that crashes, 100 times.
  # A run that ends by itself with 1 (failed) or 2 (a mistake in what was asked for) would do so again.
  backoffLimitPerIndex: 100
  maxFailedIndexes: 0
  podFailurePolicy:
    rules:
    - action: Ignore
      onPodConditions:
      - type: DisruptionTarget
    - action: FailJob
      onExitCodes:
        containerName: teson
        operator: In
        values: [1, 2]
  template:
    spec:
      restartPolicy: Never
      serviceAccountName: "{name}"
      subdomain: "{name}"
      terminationGracePeriodSeconds: {grace}
      nodeSelector: {node_selector}
      tolerations: {tolerations}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm:
              topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  batch.kubernetes.io/job-name: "{name}"
      securityContext:
        supplementalGroups: {groups}
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      volumes: {volumes}
)yaml";

// With cgroup v2 the kernel kills a whole container when it runs out of memory, so the controller
// shares none with workers. They run in a sidecar, which the kubelet restarts, and which gets
// SIGTERM once the other container has exited. Only the first pod has work for that one.
constexpr const char* sidecar_script = "exec {agent}";
constexpr const char* controller_script = R"sh([ "$JOB_COMPLETION_INDEX" != 0 ] || exec {main}
trap 'exit 143' TERM
while :; do sleep 3600 & wait; done)sh";
// A script of `teson run` may use the pod's GPUs itself, so it shares the agent's container.
constexpr const char* single_script = R"sh([ "$JOB_COMPLETION_INDEX" = 0 ] || exec {agent}
while :; do {agent}; sleep 1; done &
exec {main})sh";

constexpr const char* container_text = R"yaml(      - name: {container}
        image: {image}
        workingDir: /data
        command:
        - sh
        - -c
        - |
{script}
        env:
        - name: TESON_JOB_SECRET
          valueFrom:
            secretKeyRef:
              name: "{name}"
              key: secret
        - name: HF_HOME
          value: /data/huggingface
        - name: NODE
          valueFrom:
            fieldRef:
              fieldPath: spec.nodeName
        - name: POD
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: {pod_variable}
          value: $(NODE)/$(POD)
        - name: {pods_job_variable}
          value: "{name}"
        - name: {pod_gpus_variable}
          value: "{gpus}"
        - name: {notice_variable}
          value: "{grace}"
{variables}        envFrom: {variable_sources}
        resources: {resources}
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop: [ALL]
        volumeMounts: {mounts}
)yaml";

// As the cluster's DNS takes it.
Result<void> check_name(const std::string& name, const char* setting, const char* remedy) {
  const auto is_letter = [](char c) { return c >= 'a' && c <= 'z'; };
  const auto is_allowed = [&](char c) {
    return is_letter(c) || (c >= '0' && c <= '9') || c == '-';
  };
  if (!name.empty() && name.size() <= name_bytes_max && is_letter(name.front()) &&
      name.back() != '-' && std::ranges::all_of(name, is_allowed))
    return {};
  return fail(ErrorKind::invalid,
              "{}: on Kubernetes expected a letter, then letters, digits and "
              "'-', all lower case and at most {}; found '{}': give it another one "
              "({})",
              setting, name_bytes_max, name, remedy);
}

// YAML reads strings as JSON writes them.
std::string quoted(const std::string& text) {
  return dump_json(text);
}

std::string indented(std::string_view text, std::string_view by) {
  std::string result;
  while (!text.empty()) {
    const std::string_view line = take_line(text);
    result += fmt::format("{}{}{}", result.empty() ? "" : "\n", line.empty() ? "" : by, line);
  }
  return result;
}

/// What the first pod runs.
struct Workload {
  std::string name;
  std::string command;      ///< of `teson`
  std::string file;         ///< that the pod finds in /teson
  std::string contents;     ///< of that file, as a YAML scalar
  bool needs_gpus = false;  ///< in the first pod's own process
};

int grace_of(const PodsWanted& wanted) {
  return static_cast<int>(std::ceil(to_seconds(wanted.grace))) + grace_more_seconds;
}

std::string containers_of(const Workload& workload, const PodsWanted& wanted,
                          const PodOptions& pod) {
  const char* const scheme = wanted.encrypt ? "tls" : "tcp";
  const std::string agent =
      fmt::format("teson host --join {0}:{1}-0.{1}:{2}", scheme, workload.name, port);
  std::string main = fmt::format("teson {} --listen {}:{}-0:{} --nodes {}", workload.command,
                                 scheme, workload.name, port, wanted.nodes);
  for (const std::string& word : wanted.words)
    main += " " + shell_word(word);
  std::string variables;
  for (const std::string& each : pod.variables)
    variables += fmt::format("        - {}\n", each);
  const auto container = [&](const char* name, const char* script, const std::string& resources) {
    const std::string lines =
        fmt::format(fmt::runtime(script), fmt::arg("agent", agent), fmt::arg("main", main));
    return fmt::format(
        fmt::runtime(container_text), fmt::arg("container", name), fmt::arg("name", workload.name),
        fmt::arg("image", quoted(wanted.image)), fmt::arg("script", indented(lines, "          ")),
        fmt::arg("pod_variable", pod_variable), fmt::arg("pods_job_variable", pods_job_variable),
        fmt::arg("pod_gpus_variable", pod_gpus_variable), fmt::arg("gpus", gpus_of(wanted)),
        fmt::arg("notice_variable", notice_variable), fmt::arg("grace", grace_of(wanted)),
        fmt::arg("variables", variables), fmt::arg("variable_sources", pod.variable_sources),
        fmt::arg("resources", resources), fmt::arg("mounts", pod.mounts));
  };
  if (workload.needs_gpus)
    return "      containers:\n" + container("teson", single_script, pod.resources);
  return fmt::format(
      "      initContainers:\n{}        restartPolicy: Always\n      containers:\n{}",
      container("workers", sidecar_script, pod.worker_resources),
      container("teson", controller_script, pod.controller_resources));
}

Result<KubernetesObjects> objects_of(const Workload& workload, const PodsWanted& wanted) {
  const std::string& name = workload.name;
  if (wanted.nodes == 0)
    return fail(ErrorKind::invalid, "--on kubernetes: say on how many machines (--nodes)");
  if (wanted.image.empty()) {
    return fail(ErrorKind::invalid,
                "--on kubernetes: say which image the cluster runs (--image); docs/install.md "
                "says how to make one");
  }
  TESON_TRY(const PodOptions pod, pod_options(wanted, name, workload.file));
  std::string secret;
  for (int i = 0; i < 4; ++i)
    secret += fmt::format("{:016x}", entropy64());
  const std::string secret_line = wanted.is_printed
                                      ? "# The pods wait until the key `secret` is added."
                                      : fmt::format("secret: \"{}\"", secret);
  const auto named = fmt::arg("name", name);
  const std::string labels_text =
      fmt::format("{{app.kubernetes.io/name: teson, app.kubernetes.io/instance: \"{}\"}}", name);
  const auto labels = fmt::arg("labels", labels_text);
  KubernetesObjects objects;
  objects.common =
      fmt::format(fmt::runtime(common_text), named, labels, fmt::arg("secret", secret_line),
                  fmt::arg("data", pod.secret_data), fmt::arg("file", workload.file),
                  fmt::arg("contents", workload.contents));
  objects.rights = fmt::format(fmt::runtime(rights_text), named, labels);
  objects.job =
      fmt::format(fmt::runtime(job_text), named, labels, fmt::arg("digest", wanted.digest),
                  fmt::arg("pods", wanted.nodes + wanted.spares),
                  fmt::arg("grace", grace_of(wanted)), fmt::arg("tolerations", pod.tolerations),
                  fmt::arg("node_selector", pod.node_selector), fmt::arg("groups", pod.groups),
                  fmt::arg("volumes", pod.volumes)) +
      containers_of(workload, wanted, pod);
  return objects;
}

}  // namespace

std::string kubernetes_name(std::string run) {
  std::ranges::replace(run, '_', '-');
  return run;
}

Result<KubernetesObjects> kubernetes_objects(const job::Config& config, const PodsWanted& wanted) {
  const std::string name = kubernetes_name(config.run.name);
  TESON_TRY_VOID(check_name(name, "run.name", "--set run.name=…"));
  return objects_of({.name = name,
                     .command = "train /teson/config.toml",
                     .file = "config.toml",
                     .contents = "|\n" + indented(job::to_toml(config), "    ")},
                    wanted);
}

Result<KubernetesObjects> kubernetes_script_objects(const std::string& name,
                                                    const std::string& source,
                                                    const std::string& options,
                                                    const PodsWanted& wanted) {
  TESON_TRY_VOID(check_name(name, "the script's name", "rename the file"));
  if (std::ranges::any_of(wanted.words, [](const auto& word) { return contains(word, '\n'); }))
    return fail(ErrorKind::invalid, "--on kubernetes: an argument has a line break; remove it");
  return objects_of({.name = name,
                     .command = "run " + options,
                     .file = name + ".py",
                     .contents = quoted(source),
                     .needs_gpus = true},
                    wanted);
}

}  // namespace teson::hosts
