"""``python -m tests.chaos.scripts FIRST LAST``: no join or restart ends a healthy machine, in the drawn scripts of these seeds."""

import argparse
import io
import sys
import tempfile
import traceback
from collections import Counter
from contextlib import redirect_stdout
from pathlib import Path

from tests.support.joining_scripts import JoiningScript


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int)
    parser.add_argument("last", type=int)
    options = parser.parse_args()
    verdicts = Counter()
    for seed in range(options.first, options.last + 1):
        script = JoiningScript.drawn(seed)
        said = io.StringIO()
        try:
            with tempfile.TemporaryDirectory() as folder, redirect_stdout(said):
                outcomes = script.run(Path(folder))
            verdict = "turns a newcomer away" if outcomes[-1].status else "holds"
        except Exception:
            verdict = "FAILS"
            print(said.getvalue(), traceback.format_exc(-1))
        verdicts[verdict] += 1
        print(seed, verdict, script, sep="; ", flush=True)
    print(dict(verdicts))
    sys.exit("FAILS" in verdicts)


if __name__ == "__main__":
    main()
