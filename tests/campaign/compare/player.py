"""The process that plays histories on one version of rpcnet: a line with a pickle in, a line of JSON out."""

from __future__ import annotations

import gc
import json
import logging
import os
import pickle
import sys
import time
import traceback

import attrs

import rpcnet
from campaign.compare import pools, simulated
from campaign.compare.callers import Record
from campaign.compare.histories import History
from rpcnet._net.quic.engines import native_codec


def _play(history: History, run_number: int) -> dict[int, Record]:
    if history.kind == "gateway":
        from campaign.compare import gateways  # noqa: PLC0415 - slow to import

        return gateways.play(history)
    return pools.play(history) if history.kind == "processes" else simulated.play(history, run_number)


def main() -> None:
    responses = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # whatever else prints must not corrupt a response
    logging.disable(logging.CRITICAL)
    gc.freeze()
    gc.set_threshold(50_000)  # collections would take much of the time
    print(json.dumps({"package": rpcnet.__file__, "is_native": native_codec() is not None}), file=responses)
    for line in sys.stdin:
        history, run_number, os.environ["RPCNET_ENGINE"] = pickle.loads(bytes.fromhex(line))
        began = time.process_time()
        try:
            records = _play(history, run_number)
            outcome: dict[str, object] = {"records": [attrs.asdict(records[number]) for number in sorted(records)]}
        except Exception:  # noqa: BLE001 - reported with its seed
            outcome = {"crash": traceback.format_exc()}
        print(json.dumps({**outcome, "cpu_seconds": time.process_time() - began}), file=responses)


if __name__ == "__main__":
    main()
