"""A stand-in for `vllm serve`, with the endpoints that TRL's client calls."""

import contextlib
import hashlib
import http.server
import json
import math
import os
import pathlib
import random
import signal
import socket
import threading
import time

from harness import HANG_SECONDS, wait_until


class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "{}")
        self.server.client_address = self.client_address
        endpoint = getattr(self.server, self.path.split("?")[0].split("/")[-1])
        try:
            status, answer = 200, endpoint(**body)
        except (AssertionError, OSError) as error:
            status, answer = 500, repr(error)
        with contextlib.suppress(OSError):
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())

    do_GET = do_POST

    def log_message(self, *_):
        pass


class Server(http.server.HTTPServer):
    """Its samples follow from its weights and the prompts, unless it `is_random`. It kills the
    trainer in the "update" or the "rollout" that follows so many rollouts, as `kills` says.
    With `has_lora` it loads adapters from files, and has no engine for other weights."""

    def __init__(self, is_random=False, kills=(), first_seconds=0, has_lora=False):
        super().__init__(("127.0.0.1", 0), Handler)
        self.is_random, self.kills, self.first_seconds = is_random, set(kills), first_seconds
        self.is_updating, self.weights, self.cached = False, None, None
        self.has_stale_error = False
        self.has_lora, self.adapters, self.cached_adapters = has_lora, {}, {}
        self.rollouts, self.trainers = [], []  # the weights and prompts of each; process ids
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.environment = {"STAND_IN_PORTS": f"{self.server_port} {free.getsockname()[1]}"}
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def kill_if_due(self, what):
        if (kill := (what, len(self.rollouts))) in self.kills:
            self.kills.remove(kill)
            os.kill(self.caller() if self.has_lora else self.trainers[-1], signal.SIGKILL)
            raise ConnectionError

    def caller(self):
        """The process at the other end of the current request."""
        import psutil  # Accelerate brings it.

        for process in psutil.Process().children(recursive=True):
            with contextlib.suppress(psutil.Error):
                if any(each.laddr == self.client_address for each in process.net_connections()):
                    return process.pid
        raise ConnectionError

    def health(self):
        pass

    def models(self):
        return {"data": [{"id": name} for name in ("model", *self.adapters)]}

    def server_info(self):
        model = {"logprobs_mode": "processed_logprobs", "return_sampling_mask": False}
        config = {"model_config": model | {"quantization": None}}
        config["parallel_config"] = {"data_parallel_size": 1}
        config["weight_transfer_config"] = None if self.has_lora else {}
        config["lora_config"] = {"max_lora_rank": 64, "max_loras": 2} if self.has_lora else None
        return {"vllm_config": config}

    def load_lora_adapter(self, lora_name, lora_path, load_inplace):
        assert self.has_lora and not self.has_stale_error and lora_name not in self.adapters
        self.kill_if_due("update")
        weights = pathlib.Path(lora_path, "adapter_model.safetensors").read_bytes()
        self.adapters[lora_name] = hashlib.sha256(weights).hexdigest()

    def unload_lora_adapter(self, lora_name):
        self.adapters.pop(lora_name, None)

    def get_world_size(self):
        return {"world_size": 1}

    def init_weight_transfer_engine(self, init_info):
        def connects():
            with contextlib.suppress(ConnectionError):
                link = socket.create_connection(("127.0.0.1", init_info["master_port"]))
                self.link = link.makefile("rb")
                return True

        wait_until(connects, HANG_SECONDS, lambda: "the trainer has opened no group")
        self.trainers.append(int(self.link.read(16)))
        assert not self.has_stale_error

    def collective_rpc(self, method, args):
        self.has_stale_error |= self.has_lora
        assert (method, args) == ("__getattr__", ["_weight_update_active"])
        return {"results": [str(self.is_updating)] * 2}

    def start_weight_update(self):
        assert not self.is_updating
        self.is_updating, self.weights = True, None

    def update_weights(self, update_info):
        assert self.is_updating
        self.kill_if_due("update")
        self.update_info = update_info or self.update_info
        tensors = zip(self.update_info["shapes"], self.update_info["dtype_names"])
        size = sum(math.prod(shape) * int(dtype[-2:]) // 8 for shape, dtype in tensors)
        self.weights = hashlib.sha256(self.link.read(size)).hexdigest()

    def finish_weight_update(self):
        # With tensor parallelism, the second worker's error becomes the answer to the next call.
        self.has_stale_error |= not self.is_updating
        assert self.is_updating
        self.is_updating = False

    def reset_prefix_cache(self):
        self.cached, self.cached_adapters = self.weights, {}

    def reset_encoder_cache(self):
        pass

    def completions(self, model, prompt, n, max_tokens, **_):
        if self.has_lora:  # The prefix cache knows an adapter by its name, even once unloaded.
            self.weights = self.adapters[model]
            self.cached = self.cached_adapters.setdefault(model, self.weights)
        assert self.weights and self.cached == self.weights and not self.is_updating
        self.kill_if_due("rollout")
        time.sleep(0 if self.rollouts else self.first_seconds)
        self.rollouts.append((self.weights, prompt))
        draw, choices = random.Random(None if self.is_random else repr(self.rollouts[-1])), []
        for ids in (each for each in prompt for _ in range(n)):
            tokens = draw.choices(range(2, 128), k=max_tokens)
            logprobs = {"tokens": [f"token_id:{each}" for each in tokens]}
            logprobs |= {"token_logprobs": [-4.85] * max_tokens, "top_logprobs": [{}] * max_tokens}
            choices.append({"prompt_token_ids": ids, "token_ids": tokens, "logprobs": logprobs})
        return {"choices": choices}
