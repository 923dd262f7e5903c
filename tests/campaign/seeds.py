"""The command line of the campaigns that play one seed after another on whole nodes."""

from __future__ import annotations

import argparse
import gc
import logging
import os

from rpcnet._net.quic.engines import native_codec


def chosen_seeds(description: str, default: int) -> range:
    """Return the seeds to play, silence the log, and choose the faster engine."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=default, help="the number of runs")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    if native_codec() is not None:
        os.environ.setdefault("RPCNET_ENGINE", "native")
    gc.freeze()
    gc.set_threshold(50_000)  # collections would take much of the time
    logging.disable(logging.CRITICAL)
    return range(options.first, options.first + options.seeds)
