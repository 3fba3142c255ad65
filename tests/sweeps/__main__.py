"""``make sweeps``: run whole lists, and count the verdicts."""

import argparse
import gc
import json
import re
import sys
import warnings
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

from benchmarks import tables
from tests.support import startup
from tests.support.trainer_tools import quiet
from tests.sweeps import lists
from tests.sweeps.harness import CRASHES, VERDICTS, WORKS, WRONG


def judge(title, name, methods, folder):
    file = folder / title / f"{name}.json"
    file.parent.mkdir(parents=True, exist_ok=True)
    verdicts = json.loads(file.read_text()) if file.exists() else {}
    trial = lists.trial(title, name)
    for method in methods:
        verdict, reason = verdicts[method] = trial.verdict(method)
        if verdict != WORKS:
            print(f"{title}: {name}: {method}: {verdict}: {' '.join(reason.split())[-200:]}", flush=True)
    file.write_text(json.dumps(verdicts, indent=1))


def stored(folder, title, name):
    file = folder / title / f"{name}.json"
    return {method: found[0] for method, found in json.loads(file.read_text()).items()} if file.exists() else {}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("lists", nargs="*", default=list(lists.TITLES), help=", ".join(lists.TITLES))
    parser.add_argument("-k", default="", help="run only the cases with this pattern in their names")
    parser.add_argument(
        "--keep", nargs="*", default=[], choices=VERDICTS, help="do not repeat runs with these verdicts"
    )
    parser.add_argument("--folder", type=Path, default=Path("runs/sweeps"), help="for each verdict and its reason")
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--table", action="store_true", help="store the counts for the manual")
    options = parser.parse_args()
    startup.prepare_for_forks()
    quiet()
    startup.warm_up()
    warnings.simplefilter("ignore")
    rows = []
    faults = 0
    for title in options.lists:
        cases = lists.cases(title)
        gc.freeze()
        gc.enable()
        with ProcessPoolExecutor(options.jobs, get_context("fork")) as pool:
            runs = []
            for name in filter(re.compile(options.k).search, cases):
                known = stored(options.folder, title, name)
                methods = [method for method in cases[name].methods if known.get(method) not in options.keep]
                runs.append(pool.submit(judge, title, name, methods, options.folder))
            for run in runs:
                run.result()
        counts = Counter(verdict for name in cases for verdict in stored(options.folder, title, name).values())
        print(f"{lists.TITLES[title]}:", ", ".join(f"{counts[each]} {each}" for each in VERDICTS), flush=True)
        reached = sum(bool(stored(options.folder, title, name)) for name in cases)
        entries = str(reached) if reached == len(cases) else f"{reached} of {len(cases)}"
        rows.append([lists.TITLES[title], entries, *(str(counts[each]) for each in VERDICTS)])
        faults += counts[CRASHES] + counts[WRONG]
    if options.table:
        table = tables.Table(["list", "entries", *VERDICTS], rows, "make sweeps", "CPU", "one run of each")
        (tables.RESULTS / "sweeps.json").write_text(json.dumps(vars(table), indent=1) + "\n")
    sys.exit(bool(faults))


if __name__ == "__main__":
    main()
