"""The page of ``dopt watch`` in a real browser."""

import http.client
import re
import shutil
import signal
import time
from urllib.parse import urlsplit

import pytest

from lightning_dopt.cli import main
from lightning_dopt_command import readings
from tests.support import tools
from tests.support.watched import Programs, page_address, until

pytestmark = [pytest.mark.timeout(600)]

OFFLINE = [
    "--disable-background-networking",
    "--disable-component-update",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]
POINTS = "Bokeh.documents.map(each => each.get_model_by_name('{}')).find(Boolean)?.data.x.length"


@pytest.fixture
def page():
    """A page that must have no error in its scripts, and must ask nobody but its server."""
    pytest.importorskip("bokeh")
    api = pytest.importorskip("playwright.sync_api")
    if shutil.which("chromium") is None:
        tools.missing("needs chromium")
    with api.sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=OFFLINE)
        page = browser.new_page()
        page.set_default_timeout(200_000)
        errors, requests = [], []
        page.on("pageerror", lambda error: errors.append(error))
        page.on("request", lambda request: requests.append(request.url))
        yield page
        browser.close()
    assert not errors
    assert all(url.startswith(("http://127.0.0.1:", "data:")) for url in requests)


def serve(programs, run):
    programs.start("watch", f"watch {run} --port 0")
    until(lambda: "ssh -L" in programs.said("watch"))
    return page_address(programs.said("watch"))


def shows(page, selector, text):
    page.locator(selector, has_text=re.compile(text)).first.wait_for()


def fits_a_phone(page):
    page.set_viewport_size({"width": 360, "height": 740})
    until(lambda: page.evaluate("document.documentElement.scrollWidth") <= 360)


@pytest.mark.slow
def test_the_page_follows_a_hosted_run_through_a_kill_and_becomes_its_report(page, tmp_path, monkeypatch):
    monkeypatch.setattr(readings, "EVERY", 1.0)
    monkeypatch.setattr("lightning_dopt.strategies.machine.features.reporter.LAST_READING_SECONDS", 60.0)
    job = "--trainer.max_steps 100000 --model.pause 0.1"
    with Programs(tmp_path) as programs:
        programs.host("rented")
        assert "dopt watch dopt_run" in programs.said("server")
        page.goto(serve(programs, programs.invitation))
        shows(page, "#glance", "Waiting for the first machine")

        programs.train("rented", job)
        home = programs.train("home", job)
        shows(page, ".verdict", r"is \d\.\d times as fast as its fastest machine alone")
        shows(page, "#glance", r"of 100,000.* left")
        shows(page, "#glance tr", r"home.*training.*CPU.*Mbit/s.* ms")
        shows(page, "#glance dl", r"\d+ steps, \d bits?.*DDP would have sent")
        until(lambda: page.evaluate(POINTS.format("train dots")) and page.evaluate(POINTS.format("val dots")))

        home.kill()
        home.wait()
        shows(page, "#glance tr", "home.*silent")
        programs.train("home", job)
        shows(page, "#events", "home went silent.*home returned")
        assert page.evaluate(POINTS.format("events")) >= 4

        programs.dopt("stop server/dopt_run")
        programs.finish("rented")
        programs.finish("home")
        shows(page, "h2", "Loss against steps")
        page.wait_for_load_state()
        fits_a_phone(page)
        assert programs.invitation not in page.content() + programs.said("watch")
        programs.dopt("report server/dopt_run")
        headings = re.findall("<h2>(.*?)</h2>", (tmp_path / "report.html").read_text())
        assert headings == page.locator("h2").all_inner_texts() == ["Loss against steps", "What was run"]

        programs.started["server"].kill()
        shows(page, "#problem", "last known state")
        programs.started["watch"].send_signal(signal.SIGINT)
        programs.finish("watch")
        shows(page, "#problem", "dopt watch does not answer")


@pytest.mark.slow
def test_names_stay_text_and_only_the_owner_gets_the_page(page, tmp_path):
    name = '"></script><u>$$x$$ & ' + "long" * 30
    folder = tmp_path / "<u>run"
    folder.mkdir()

    def report(step):
        reading = readings.Reading(name, "a", time.time(), 1e6, state=name, device=name, step=step)
        (folder / readings.FILE).write_bytes(reading.encoded)

    report(1)
    with Programs(tmp_path) as programs:
        address = serve(programs, folder)
        assert "<u>" not in page.goto(address).text().partition("<script")[0]
        report(2)
        shows(page, "#glance", "at step 2")
        assert page.locator("#glance tbody th").text_content() == name
        assert page.title() == str(folder)
        assert not page.locator("u").count()
        fits_a_phone(page)

        port, secret = urlsplit(address).port, urlsplit(address).path
        assert secret.strip("/") not in programs.said("watch")
        for path, status in (("/", 403), ("/state", 403), ("/%C3%A4/", 403), (secret, 200), (f"{secret}said", 404)):
            connection = http.client.HTTPConnection("127.0.0.1", port)
            connection.request("GET", path)
            assert connection.getresponse().status == status
            connection.close()
        assert programs.start("second", f"watch {folder} --port {port}").wait() == 2
        assert programs.said("second").endswith("use a different port\n")


@pytest.mark.parametrize(
    ("words", "line"),
    [("missing --port 0", "no run was found"), (". --port 70000", "--port=70000"), ("dopt1" + "a" * 80, "invitation")],
)
def test_bad_input_is_one_line(words, line, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit, match="2"):
        main(["watch", *words.split()])
    (said,) = capsys.readouterr().err.splitlines()
    assert line in said
    assert "a" * 64 not in said
