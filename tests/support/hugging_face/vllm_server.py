"""A stand-in for `vllm serve`, with the endpoints that TRL's client calls."""

import contextlib
import hashlib
import http.server
import json
import math
import os
import random
import signal
import socket
import threading
import time

from harness import HANG_SECONDS, wait_until


class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "{}")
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
    trainer in the "update" or the "rollout" that follows so many rollouts, as `kills` says."""

    def __init__(self, is_random=False, kills=(), first_seconds=0):
        super().__init__(("127.0.0.1", 0), Handler)
        self.is_random, self.kills, self.first_seconds = is_random, set(kills), first_seconds
        self.is_updating, self.weights, self.cached = False, None, None
        self.has_stale_error = False
        self.rollouts, self.trainers = [], []  # the weights and prompts of each; process ids
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.environment = {"STAND_IN_PORTS": f"{self.server_port} {free.getsockname()[1]}"}
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def kill_if_due(self, what):
        if (kill := (what, len(self.rollouts))) in self.kills:
            self.kills.remove(kill)
            os.kill(self.trainers[-1], signal.SIGKILL)
            raise ConnectionError

    def health(self):
        pass

    def models(self):
        return {"data": [{"id": "model"}]}

    def server_info(self):
        model = {"logprobs_mode": "processed_logprobs", "return_sampling_mask": False}
        return {"vllm_config": {"weight_transfer_config": {}, "model_config": model}}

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
        assert (method, args) == ("__getattr__", ["_weight_update_active"])
        return {"results": [str(self.is_updating)] * 2}

    def start_weight_update(self):
        assert not self.is_updating
        self.is_updating, self.weights = True, None

    def update_weights(self, update_info):
        assert self.is_updating
        self.kill_if_due("update")
        tensors = zip(update_info["shapes"], update_info["dtype_names"])
        size = sum(math.prod(shape) * int(dtype[-2:]) // 8 for shape, dtype in tensors)
        self.weights = hashlib.sha256(self.link.read(size)).hexdigest()

    def finish_weight_update(self):
        # With tensor parallelism, the second worker's error becomes the answer to the next call.
        self.has_stale_error |= not self.is_updating
        assert self.is_updating
        self.is_updating = False

    def reset_prefix_cache(self):
        self.cached = self.weights

    def completions(self, prompt, n, max_tokens, **_):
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
