"""dashboard.py EXAMPLE CLI DIR [CHECK...]: checks the dashboard in headless Chromium.

EXAMPLE is the built example `overview`, and CLI is the built `quorate`. The screenshots go into
DIR. `check.sh` installs Playwright and runs this file. The picture in the README is
`healthy-wide-light.png`.
"""

import re
import shutil
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from playwright.sync_api import Browser, Locator, Page, ViewportSize, expect, sync_playwright

EXAMPLE, CLI, DIR = sys.argv[1], sys.argv[2], Path(sys.argv[3]).resolve()
MARKUP = '<b>bold</b> &amp; <i title="x">' + "long" * 20
SIZES: dict[str, ViewportSize] = {
    "wide": {"width": 1000, "height": 700},
    "narrow": {"width": 380, "height": 700},
}
SCHEMES: list[Literal["dark", "light"]] = ["dark", "light"]
# The page must show a change of the state within this time.
PROMPTLY_MS = 7_000

CHECKS: list[Callable[[Page], None]] = []
check = CHECKS.append


@dataclass
class Cluster:
    """The running example."""

    process: "subprocess.Popen[str]"
    endpoint: str

    def run(self, *lines: str) -> None:
        """Lets the example run each line, and waits for it."""
        assert self.process.stdin and self.process.stdout
        for line in lines:
            self.process.stdin.write(f"{line}\n")
            assert self.process.stdout.readline() == "done\n", line

    def ask(self, line: str) -> str:
        """Lets the example run a line, and returns the line that it prints."""
        assert self.process.stdin and self.process.stdout
        self.process.stdin.write(f"{line}\n")
        answer: str = self.process.stdout.readline()
        assert self.process.stdout.readline() == "done\n", line
        return answer.strip()

    def paste(self, command: str) -> str:
        """Runs a command of the page in a shell, and returns its output."""
        define = 'cli=$1 endpoint=$2; quorate() { "$cli" --no-tls --endpoints "$endpoint" "$@"; }'
        shell = ["sh", "-c", f"{define}\n{command}", "sh", CLI, self.endpoint]
        return subprocess.run(shell, check=True, text=True, stdout=subprocess.PIPE).stdout

    def crowd(self) -> None:
        """Adds 50 queues, and more locks than the page lists. The last by name has waiters."""
        self.run(*(f"lock customer/{number}" for number in range(1, 203)))
        self.run(*["lock customer/99"] * 7)
        self.run(*(f"enqueue batch-{number}" for number in range(1, 51)))


@contextmanager
def start(page: Page, *arguments: str) -> Iterator[Cluster]:
    """Starts the example, and opens its page."""
    command = [EXAMPLE, *arguments]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, bufsize=1) as process:
        try:
            assert process.stdout
            page.goto(process.stdout.readline().strip())
            expect(page.locator("h1")).to_have_text("m0 is ready")
            yield Cluster(process, process.stdout.readline().strip())
        finally:
            process.kill()


def section(page: Page, title: str) -> Locator:
    return page.locator("section", has=page.get_by_role("heading", name=title))


def row(page: Page, name: str, within: str = "") -> Locator:
    """Returns the row of a table that begins with this name."""
    first = page.locator("td:first-child").get_by_text(name, exact=True)
    return section(page, within).locator("tr", has=first)


def cell(of_row: Locator, column: str) -> Locator:
    return of_row.locator(f'[data-label="{column}"]')


def top(element: Locator) -> float:
    return float(element.evaluate("element => element.getBoundingClientRect().top"))


def wait_for_refresh(page: Page) -> None:
    """Waits until the page has shown a response that it requests after this call."""
    for _ in range(2):
        page.wait_for_event("request")


def photograph(page: Page, name: str, *, full_page: bool = True) -> None:
    for size, viewport in SIZES.items():
        page.set_viewport_size(viewport)
        width = page.evaluate("document.documentElement.scrollWidth")
        assert width <= viewport["width"], f"{name} overflows"
        for scheme in SCHEMES:
            page.emulate_media(color_scheme=scheme)
            page.screenshot(path=DIR / f"{name}-{size}-{scheme}.png", full_page=full_page)


def expect_nothing_healthy(page: Page) -> None:
    expect(page.locator("h1")).to_have_text("m0 does not answer", timeout=PROMPTLY_MS)
    expect(page).to_have_title(re.compile("^⚠ m0 does not answer"))
    expect(page.locator("header")).to_contain_text("The data below is")
    expect(page.locator("body")).not_to_contain_text(re.compile("is ready|has confirmed"))
    expect(page.locator(".good")).to_have_count(0)
    expect(page.locator("main")).to_have_css("filter", "grayscale(1)")


@check
def a_working_cluster(page: Page) -> None:
    with start(page) as cluster:
        expect(row(page, "cron")).to_contain_text("client billing")
        holder = re.compile(r"billing at 10.0.0.9:41022 for (at least )?\d+ s")
        expect(row(page, "billing", "Locks")).to_contain_text(holder)
        expect(section(page, "Shards")).to_contain_text("billing: ")
        expect(section(page, "Shards")).to_contain_text("reports: ")
        expect(section(page, "Schedules")).to_contain_text("billing")
        expect(section(page, "Groups")).to_contain_text("10.1.0.2:8080 = draining (m0)")
        expect(section(page, "Groups")).to_contain_text("billing = billing 1.4 (client billing)")
        expect(section(page, "Clients of m0")).to_contain_text("10.0.0.9:41022")
        expect(cell(row(page, "m1", "Members"), "version")).to_have_text("1.5.0")
        expect(cell(row(page, "billing", "Versions of clients"), "version")).to_have_text("1.4.0")

        def queue(name: str, column: str) -> Locator:
            return cell(row(page, name, "Queues"), column)

        expect(queue("webhooks", "workers")).to_have_text("client billing ×8")
        expect(queue("webhooks", "delayed")).to_have_text("2")
        expect(queue("webhooks", "retrying").locator(".bad")).to_have_text("2")
        expect(queue("webhooks", "blocked")).to_have_text("3 (2 keys)")
        expect(queue("mail", "name")).to_have_text("mail paused")
        expect(queue("mail", "workers")).to_have_text("m0 ×4")
        expect(queue("exports", "workers").locator(".bad")).to_have_text("none")
        expect(queue("thumbnails", "workers")).to_have_text("client billing ×1")
        # The alarm about the abandoned queue takes a minute.
        alarms = ['"exports" has ready jobs that no worker takes: 5', '"reports" has dead jobs']
        expect(page.locator("main .alarm")).to_contain_text(alarms, timeout=120_000)
        expect(page.locator("main .alarm")).to_have_count(2, timeout=120_000)
        photograph(page, "healthy")

        cluster.run("stop 2")
        expect(page.locator("main .alarm", has_text='the member "m2"')).to_be_visible()
        expect(page.locator("header")).to_contain_text("A quorum has confirmed")
        photograph(page, "member-down")

        cluster.run("stop 1")
        expect(page.locator("header")).to_contain_text("No quorum: this data is at least")
        expect(page.locator("h1")).to_have_text("m0 is not ready")
        expect(section(page, "Queues")).to_contain_text("billing")
        photograph(page, "no-quorum")


@check
def names_stay_text(page: Page) -> None:
    with start(page, MARKUP):
        for title in "Locks", "Queues", "Schedules", "Groups", "Shards", "Clients of m0":
            expect(section(page, title)).to_contain_text(MARKUP)
        expect(page.locator("b, i")).to_have_count(0)
        photograph(page, "markup")


@check
def a_large_group(page: Page) -> None:
    with start(page, "billing", "5000"):
        expect(section(page, "Groups")).to_contain_text("and 4,980 more", timeout=120_000)
        expect(section(page, "Groups").locator("code")).to_have_text("quorate groups")
        expect(cell(section(page, "Groups"), "size")).to_have_text(["1", "5,000"])
        expect(section(page, "Locks")).to_contain_text("client billing")
        photograph(page, "large-group")


@check
def a_killed_replica_does_not_look_healthy(page: Page) -> None:
    with start(page) as cluster:
        cluster.process.kill()
        expect_nothing_healthy(page)
        photograph(page, "killed", full_page=False)


@check
def a_failed_request_is_explained(page: Page) -> None:
    with start(page) as cluster:
        cluster.process.kill()
        expect(page.locator("body")).to_contain_text("The connection has failed.")
        expect(page.locator("body")).not_to_contain_text("Failed to fetch")
        page.route("**/overview.json", lambda route: route.fulfill(status=403))
        expect(page.locator("header code")).to_have_text("quorate dashboard")
        page.route("**/overview.json", lambda route: route.fulfill(body="<h1>Log in</h1>"))
        expect(page.locator("header")).to_contain_text("Another page has answered")


@check
def a_frozen_replica_does_not_look_healthy(page: Page) -> None:
    with start(page) as cluster:
        cluster.process.send_signal(signal.SIGSTOP)
        expect_nothing_healthy(page)
        cluster.process.send_signal(signal.SIGCONT)
        expect(page.locator("h1")).to_have_text("m0 is ready")
        expect(page.locator("main")).to_have_css("filter", "none")


@check
def the_state_is_in_view_after_scrolling(page: Page) -> None:
    page.set_viewport_size(SIZES["narrow"])
    with start(page) as cluster:
        section(page, "Space").scroll_into_view_if_needed()
        cluster.run("crash 2", "crash 1")
        expect(page.locator("h1")).to_have_text("m0 is not ready", timeout=PROMPTLY_MS)
        expect(page.locator("h1")).to_be_in_viewport(ratio=1)
        expect(page.get_by_text("No quorum: this data")).to_be_in_viewport(ratio=1)
        expect(section(page, "Space")).to_be_in_viewport()
        expect(page).to_have_title(re.compile("^⚠"))
        photograph(page, "scrolled", full_page=False)


@check
def the_state_is_current_while_a_word_is_selected(page: Page) -> None:
    with start(page) as cluster:
        wait_for_refresh(page)
        cell(row(page, "thumbnails"), "name").dblclick(position={"x": 20, "y": 12})
        cluster.run("fail alerts", "crash 2", "crash 1")
        expect(page.locator("h1")).to_have_text("m0 is not ready", timeout=PROMPTLY_MS)
        expect(row(page, "alerts")).to_be_visible()
        assert page.evaluate("getSelection().toString()").strip() == "thumbnails"


@check
def what_matters_comes_first_in_a_cut_list(page: Page) -> None:
    with start(page) as cluster:
        cluster.crowd()
        expect(row(page, "batch-50")).to_be_visible()
        expect(row(page, "cron")).to_be_visible()
        locks = section(page, "Locks")
        expect(cell(locks, "name").first).to_have_text("customer/99")
        expect(cell(locks, "waiting").first).to_contain_text("and 2 more: quorate locks")
        rest = locks.locator("p", has_text="and 4 more")
        assert cluster.paste(rest.locator("code").inner_text()).count("customer/") == 202 + 7
        expect(cell(section(page, "Queues"), "name").first).to_have_text("reports")
        photograph(page, "crowd", full_page=False)


@check
def the_keyboard_reaches_links_to_the_sections(page: Page) -> None:
    page.set_viewport_size(SIZES["narrow"])
    with start(page) as cluster:
        cluster.crowd()
        expect(page.get_by_role("link", name="Locks 204")).to_be_in_viewport()
        link = page.get_by_role("link", name="Queues 56")
        expect(link).to_be_in_viewport()
        for _ in page.get_by_role("link").all():
            if not link.evaluate("link => link === document.activeElement"):
                page.keyboard.press("Tab")
        cluster.run("enqueue batch-51")
        expect(page.get_by_role("link", name="Queues 57")).to_be_focused()
        page.keyboard.press("Enter")
        expect_below_header(page, "Queues")
        bottom = page.locator("header").evaluate("it => it.getBoundingClientRect().bottom")
        assert bottom <= SIZES["narrow"]["height"] / 4, "the header takes too much room"
        photograph(page, "queues", full_page=False)


@check
def the_view_stays_when_rows_arrive(page: Page) -> None:
    page.set_viewport_size(SIZES["narrow"])
    with start(page) as cluster:
        cluster.crowd()
        expect(row(page, "batch-50")).to_be_visible()
        watched = row(page, "batch-30")
        watched.evaluate("row => row.scrollIntoView({ block: 'center' })")
        # Some browsers have no scroll anchoring.
        for number, anchoring in enumerate(["auto", "none"], 1):
            page.evaluate("it => document.documentElement.style.overflowAnchor = it", anchoring)
            before = top(watched)
            cluster.run(f"lock customer/{number}", f"enqueue a-{number}", f"fail b-{number}")
            expect(row(page, f"b-{number}")).to_be_visible()
            wait_for_refresh(page)
            assert abs(top(watched) - before) <= 1, f"it has moved from {before} to {top(watched)}"


@check
def a_failing_queue_names_the_command_for_its_errors(page: Page) -> None:
    names = ["order mails", "it's  $HOME; `id` \\n *", "--all", "größe\t2"]
    with start(page) as cluster:
        cluster.run(*(f"fail {name}" for name in names))
        commands = section(page, "Queues").locator("code")
        # The example has two more queues with errors.
        expect(commands).to_have_count(len(names) + 2)
        outputs = [cluster.paste(command) for command in commands.all_inner_texts()]
        assert sum("the mail server is down" in text for text in outputs) == len(names), outputs
        photograph(page, "failing")


@check
def a_held_replica_shows_its_reason(page: Page) -> None:
    with start(page) as cluster:
        page.goto(cluster.ask("hold warming up"))
        expect(page.locator("h1")).to_have_text("dev is not ready")
        expect(page.locator("main .alarm").first).to_contain_text("warming up")
        photograph(page, "held")


@check
def a_failing_backlog_is_shown_in_each_refresh(page: Page) -> None:
    with start(page) as cluster:
        cluster.run("backlog sync")
        command = section(page, "Queues").locator("code", has_text="queues list sync")
        expect(command).to_be_visible()
        for refresh in range(12):
            page.wait_for_event("request")
            assert command.is_visible(), f"refresh {refresh} shows no failure"
        expect(cell(row(page, "sync"), "retrying").locator(".bad")).to_be_visible()
        assert "the request has timed out" in cluster.paste(command.inner_text())


@check
def ordinary_keys_hide_nothing(page: Page) -> None:
    with start(page) as cluster:
        cluster.run("fill key-", "scope west/", "campaign planner", "lock stock", "lock stock")
        cluster.run("enqueue orders")
        expect(row(page, "west/planner", "Elections")).to_contain_text("client shop")
        expect(cell(row(page, "west/stock", "Locks"), "waiting")).to_contain_text("client shop")
        expect(row(page, "west/orders", "Queues")).to_be_visible()
        expect(page.locator("#omitted")).to_have_count(0)
        assert cluster.paste("quorate locks").count("west/") == 3


@check
def each_client_has_its_version_beside_its_address(page: Page) -> None:
    with start(page) as cluster:
        cluster.run("connect 10.0.2.1:5000 1.5", "connect 10.0.2.2:5000 1.4")
        cluster.run("connect 10.0.2.3:5000", "connect 10.0.2.4:5000 1.5")
        lines = cell(row(page, "worker", "Clients of m0"), "from").locator("div div")
        expect(lines).to_have_text([
            "10.0.2.2:5000 version 1.4.0",
            "10.0.2.3:5000 version none",
            "10.0.2.1:5000 version 1.5.0",
            "10.0.2.4:5000 version 1.5.0",
        ])
        listed = cluster.paste("quorate clients --json")
        assert '{"address":"10.0.2.2:5000","application_version":"1.4.0"}' in listed, listed
        assert '{"address":"10.0.2.3:5000","application_version":null}' in listed, listed
        table = cluster.paste("quorate clients")
        assert all(line in table for line in lines.all_inner_texts()), table
        photograph(page, "clients")


@check
def the_alarms_have_their_true_count(page: Page) -> None:
    with start(page) as cluster:
        # The example has one more queue with a dead job.
        cluster.run(*(f"reject orders-{number}" for number in range(8)))
        boxes = page.locator("main .alarm")
        expect(boxes.filter(has_text="dead_jobs")).to_contain_text("4 more alarms")
        expect(boxes.filter(has_text="has dead jobs")).to_have_count(5)
        # A busy machine can add other alarms at any time, so read both numbers together.
        link, count = page.evaluate("""[
            document.querySelector("a[href='#alarms']").textContent,
            document.querySelectorAll(".alarm").length,
        ]""")
        assert link == f"Alarms {count - 6 + 9}", (link, count)
        photograph(page, "alarms", full_page=False)


@check
def the_unusual_member_of_a_group_comes_first(page: Page) -> None:
    with start(page, "billing", "25"):
        members = cell(row(page, "web", "Groups"), "members")
        expect(members).to_contain_text("and 5 more")
        expect(members.locator("div div").first).to_contain_text("10.1.0.2:8080 = draining")


def expect_below_header(page: Page, title: str) -> None:
    heading = page.get_by_role("heading", name=title)
    expect(heading).to_be_in_viewport(ratio=1)
    bottom = page.locator("header").evaluate("it => it.getBoundingClientRect().bottom")
    assert bottom <= top(heading), "the header covers the heading"


@check
def a_link_opens_at_its_section(page: Page) -> None:
    page.set_viewport_size(SIZES["narrow"])
    with start(page):
        expect(section(page, "Queues")).to_be_visible()
        url = page.url
        page.goto("about:blank")
        page.goto(f"{url}#queues")
        expect_below_header(page, "Queues")
        # A later refresh does not return to the section.
        page.evaluate("scrollTo(0, 0)")
        wait_for_refresh(page)
        assert page.evaluate("scrollY") == 0


@check
def the_view_stays_when_tab_moves_through_the_header(page: Page) -> None:
    with start(page) as cluster:
        cluster.crowd()
        watched = row(page, "batch-50")
        watched.evaluate("row => row.scrollIntoView({ block: 'center' })")
        before = top(watched)
        for _ in range(5):
            page.keyboard.press("Tab")
            expect(page.locator("header a:focus")).to_have_count(1)
            assert abs(top(watched) - before) <= 1, f"it has moved from {before} to {top(watched)}"


@check
def the_clock_of_the_browser_makes_nothing_overdue(page: Page) -> None:
    with start(page):
        due = cell(row(page, "billing", "Schedules"), "next")
        expect(due).to_contain_text(re.compile("^in |^now"))
        for hours in 2, -2:
            page.clock.set_system_time(time.time() + hours * 3600)
            page.reload()
            expect(due).to_have_text(re.compile(r"^(in \d+ s|in [1-6]?\d min|now)$"))

        overview = page.request.get(f"{page.url}.json").json()
        overview["schedules"][0]["next_due_ms"] = overview["now_ms"] - 300_000
        page.route("**/overview.json", lambda route: route.fulfill(json=overview))
        expect(due).to_have_text("5 min overdue")


def expect_true_hold_time(page: Page, since: float) -> None:
    wait_for_refresh(page)
    text = cell(row(page, "invoice"), "held by").inner_text()
    held = time.monotonic() - since
    shown = re.search(r"for (at least )?(\d+) s", text)
    assert shown and (shown[1] or abs(int(shown[2]) - held) <= 4), f"{text} after {held:.0f} s"


def wait_for_outage(page: Page) -> None:
    """Waits for more time than the lease clock counts of an outage."""
    expect(page.locator("body")).to_contain_text(re.compile(r"is (at least )?(1[4-9]|2\d) s old"))


@check
def a_hold_time_is_true_after_a_restart_of_all_members(page: Page) -> None:
    with start(page) as cluster:
        cluster.run("lock invoice")
        since = time.monotonic()
        expect(row(page, "invoice")).to_be_visible()
        cluster.run("crash 0", "crash 1", "crash 2")
        wait_for_outage(page)
        cluster.run("start 0", "start 1", "start 2")
        # The open page returns, because the secret is the same.
        expect(page.locator("header")).to_contain_text("A quorum has confirmed")
        expect_true_hold_time(page, since)
        cluster.run("lock receipt")
        expect(row(page, "receipt")).to_contain_text(re.compile(r"for \d+ s"))


@check
def a_hold_time_is_true_without_a_quorum(page: Page) -> None:
    with start(page) as cluster:
        cluster.run("lock invoice")
        since = time.monotonic()
        expect(row(page, "invoice")).to_be_visible()
        cluster.run("crash 1", "crash 2")
        wait_for_outage(page)
        expect_true_hold_time(page, since)


@check
def a_hold_time_is_true_after_a_freeze_of_all_members(page: Page) -> None:
    with start(page) as cluster:
        cluster.run("lock invoice")
        since = time.monotonic()
        expect(row(page, "invoice")).to_be_visible()
        cluster.process.send_signal(signal.SIGSTOP)
        wait_for_outage(page)
        cluster.process.send_signal(signal.SIGCONT)
        expect_true_hold_time(page, since)


@check
def names_do_not_wrap(page: Page) -> None:
    lines = """cell => {
        const text = document.createTreeWalker(cell, NodeFilter.SHOW_TEXT).nextNode();
        const range = document.createRange();
        range.selectNode(text);
        return range.getClientRects().length;
    }"""
    with start(page) as cluster:
        names = ["customer/17", "eu-west/customer/1700"]
        cluster.run(*(f"lock {name}" for name in names * 2))
        for width in 380, 820, 1000:
            page.set_viewport_size({"width": width, "height": 700})
            for name in names:
                assert cell(row(page, name), "name").evaluate(lines) == 1, f"{name} at {width}"


@check
def one_of_a_kind_has_no_plural(page: Page) -> None:
    with start(page):
        overview = page.request.get(f"{page.url}.json").json()
        overview["node"]["store"].update(keys=1, leases=1, live_bytes=1)
        page.route("**/overview.json", lambda route: route.fulfill(json=overview))
        expect(section(page, "Space")).to_contain_text(re.compile(r"1 key takes 1 byte .*1 lease\."))


def run(browser: Browser, test: Callable[[Page], None]) -> bool:
    """Runs a check, which also fails on an error of the script, or a request that can leak."""
    page = browser.new_page(viewport=SIZES["wide"])
    problems: list[object] = []
    page.on("pageerror", lambda error: problems.append(error))
    requests = []
    page.on("request", lambda request: requests.append((request.url, request.headers)))
    try:
        test(page)
        assert not problems, problems
        for url, headers in requests:
            assert url.startswith("http://127.0.0.1:") and not headers.get("referer"), url
    except Exception:  # noqa: BLE001 - the other checks still run.
        traceback.print_exc()
        print("FAILED:", test.__name__, flush=True)
        return False
    finally:
        page.close()
    print("checked:", test.__name__, flush=True)
    return True


def main() -> None:
    chromium = shutil.which("chromium") or sys.exit("chromium is not on the PATH")
    by_name = {test.__name__: test for test in CHECKS}
    expect.set_options(timeout=30_000)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium)
        results = [run(browser, by_name[name]) for name in sys.argv[4:] or by_name]
    sys.exit(not all(results))


if __name__ == "__main__":
    main()
