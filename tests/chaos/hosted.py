"""``python -m tests.chaos.hosted FIRST LAST``: the hosted runs of these seeds, with 2 to 16 machines and drawn mishaps."""

import argparse
import sys
import traceback
from collections import Counter
from dataclasses import replace

from tests.support.mishaps import Simulation, drawn


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int)
    parser.add_argument("last", type=int)
    parser.add_argument("--method", default="slow_link")
    options = parser.parse_args()
    verdicts = Counter()
    for seed in range(options.first, options.last + 1):
        try:
            faults = dict(Simulation(replace(drawn(seed), method=options.method)).faults())
        except Exception:
            faults = {traceback.format_exc(-3): False}
        verdict = "holds"
        if faults:
            verdict = "says why not" if all(faults.values()) else "FAILS"
        verdicts[verdict] += 1
        print(seed, verdict, *faults, sep="; ", flush=True)
    print(dict(verdicts))
    sys.exit("FAILS" in verdicts)


if __name__ == "__main__":
    main()
