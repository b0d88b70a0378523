"""Monarch's KubernetesJob, on the pods of `teson run --on kubernetes`."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Mapping

from . import holdings
from .base import IgnoredConfig, JobTrait, in_main
from .spec import Spec


class ImageSpec(IgnoredConfig):
    """Only fills in the command that KubernetesJob suggests."""

    def __init__(
        self,
        image: str,
        resources: Mapping[str, object] | None = None,
        *args: object,
        **options: object,
    ) -> None:
        super().__init__(**options)
        self.image = image
        self.resources = resources


class KubeConfig(IgnoredConfig):
    """Has no effect, since `teson run` uses kubectl's current cluster."""

    @classmethod
    def from_path(cls, path: str) -> KubeConfig:
        return cls(local=path)

    @classmethod
    def from_config(cls, config: object) -> KubeConfig:
        return cls(remote=config)


class KubernetesJob(JobTrait):
    """Takes its meshes from the hosts of `teson run`, and creates no pods itself.

    The command line describes the pods, so this class uses only the names and sizes of its meshes.
    """

    def __init__(
        self,
        namespace: str = "",
        timeout: float | None = None,
        kubeconfig: KubeConfig | None = None,
        attach_to: str | None = None,
    ) -> None:
        super().__init__(Spec("KubernetesJob", options={"image": "IMAGE", "limits": ""}))

    def add_mesh(
        self,
        name: str,
        num_replicas: int,
        label_selector: str | None = None,
        pod_rank_label: str | None = None,
        image_spec: ImageSpec | None = None,
        *args: object,
        **options: object,
    ) -> None:
        """Adds a mesh of so many pods."""
        self._add_mesh(name, num_replicas)
        if image_spec:
            limits = (f"{key}={value}" for key, value in (image_spec.resources or {}).items())
            self._spec.options.update(image=image_spec.image, limits=",".join(limits))

    def _check_request(self) -> None:
        if in_main(holdings.command_line_count) or not self._spec.meshes:
            return
        words = ["teson", "run", "--on", "kubernetes", "--image", self._spec.options["image"]]
        words += ["--nodes", str(self._spec.host_count)]
        if limits := self._spec.options["limits"]:
            words += ["--limits", limits]
        if "monarch" in sys.modules:
            words.append("--monarch")
        raise RuntimeError(
            "KubernetesJob takes its pods from the command line. With an image that has Tesón, "
            f"start the program as\n  {shlex.join([*words, *sys.argv])}"
        )
