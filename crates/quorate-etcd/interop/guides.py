#!/usr/bin/env -S python3 -B
"""Runs the commands and variables in etcd's own guides. Only paths and addresses are replaced.

The guides come from Debian's source packages of etcd 3.4.23 and 3.5.16. Each machine of a guide
becomes an address on the loopback interface. Needs Debian, bash and openssl.
"""

import collections
import json
import re
import subprocess

import packages
from cluster import Cluster, argument_parser, eventually, expect, expect_in, free_port, run_steps


def code_blocks(page, heading):
    """Returns the code blocks between a heading and the next one, without their prompts."""
    section = page.read_text().split(f"# {heading}\n")[1]
    blocks = []
    for block, next_heading in re.findall(r"(?ms)^```\w*\n(.*?)^```|^(##+ )", section):
        if next_heading:
            break
        blocks.append(re.sub(r"(?m)^\$ ", "", block))
    return blocks


class Machines(Cluster):
    """Runs the commands of one guide. Each command has its own directory."""

    def __init__(self, server, cache):
        super().__init__(server, size=0, tls=False)
        self.cache, self.ports = cache, collections.defaultdict(free_port)

    def page(self, path):
        return packages.etcd_source(self.cache, "3.4") / "Documentation" / path

    def localize(self, text):
        """Moves the addresses 10.x.y.z to 127.x.y.z, and each port of etcd to a free one."""
        text = re.sub(r"\b10(?=(\.\d+){3}\b)", "127", text)
        return re.sub(r":(\d?23(79|80))\b", lambda port: f":{self.ports[port[1]]}", text)

    def shell(self, script, environment=None):
        """Starts a script whose last command is `etcd`. Returns the process."""
        name = f"machine-{len(self.processes)}"
        (self.folder / name).mkdir()
        prelude = f'cd "{self.folder / name}"; etcd() {{ exec "{self.server}" "$@"; }}\n'
        command = ["bash", "-c", prelude + self.localize(script)]
        return self.spawn(command, f"{name}.log", environment)

    def start_machines(self, commands):
        """Starts one command on each machine. Each machine gets its own address for 127.0.0.1."""
        expect(len(commands), 3)
        for number, command in enumerate(commands):
            self.shell(command.replace("127.0.0.1:", f"127.0.2.{number + 1}:"))

    def etcdctl(self, url, *arguments):
        command = [packages.etcdctl_3_4(self.cache), f"--endpoints={self.localize(url)}"]
        done = subprocess.run([*command, *arguments], text=True, capture_output=True, timeout=60,
                              check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout.split()

    def check_cluster(self, urls, *flags):
        """Checks that each of these members has the write that went to the first one."""
        eventually(lambda: self.etcdctl(urls[0], "put", "guide", "works", *flags))
        for url in urls:
            eventually(lambda: expect(self.etcdctl(url, "get", "guide", *flags), ["guide", "works"]))


def clustering_commands(machines, heading):
    blocks = code_blocks(machines.page("op-guide/clustering.md"), heading)
    return [block for block in blocks if block.startswith("etcd ")]


def clustering_urls(scheme, count=3):
    return [f"{scheme}://10.0.1.{10 + number}:2379" for number in range(count)]


def static_cluster_and_a_new_member(machines):
    machines.start_machines(clustering_commands(machines, "Static"))
    machines.check_cluster(clustering_urls("http"))
    page = machines.page("op-guide/runtime-configuration.md")
    add, start = code_blocks(page, "Add a new member")[:2]
    arguments = machines.localize(add).splitlines()[0].split()[1:]
    eventually(lambda: machines.etcdctl(clustering_urls("http")[0], *arguments))
    machines.shell(start.replace("%data_dir%", "data"))
    machines.check_cluster(clustering_urls("http", 4))
    # For these commands, etcdctl 3.4 sends the whole URL as the authority.
    for line in "endpoint status --cluster", "defrag", f"snapshot save {machines.folder}/saved":
        machines.etcdctl(clustering_urls("http")[0], *line.split())


def cluster_with_certificates(machines):
    tls = machines.folder / "tls"
    # etcd also compares the address from which a member connects.
    hosts = [f"infra{number}=127.0.1.{10 + number},127.0.0.1" for number in range(3)]
    packages.run(packages.HERE.parent / "contrib/make-certificates.sh", tls, *hosts)

    def our_file(match):
        name = match[1].replace("ca-peer", "peer-ca").removesuffix("-client")
        return f"={tls}/{name}.{match[2].replace('crt', 'pem')}"

    commands = clustering_commands(machines, "Self-signed certificates")
    path = r"=(?:/path/to/)?([\w-]+)\.(crt|key)"
    machines.start_machines([re.sub(path, our_file, command) for command in commands])
    flags = [f"--cacert={tls}/ca.pem", f"--cert={tls}/client.pem", f"--key={tls}/client.key"]
    machines.check_cluster(clustering_urls("https"), *flags)


def cluster_with_automatic_certificates(machines):
    machines.start_machines(clustering_commands(machines, "Automatic certificates"))
    flags = ["--insecure-transport=false", "--insecure-skip-tls-verify"]
    machines.check_cluster(clustering_urls("https"), *flags)


def wrong_lists_of_members_are_refused(machines):
    commands = clustering_commands(machines, "Error cases")
    for number, text in enumerate(['"infra1"', "initial-advertise-peer-urls"]):
        # The first command has an https URL and no certificate, which is another error.
        command = commands[number].split("\netcd: ")[0].replace("https:", "http:")
        expect(machines.shell(command).wait(30), 1)
        expect_in(text, (machines.folder / f"machine-{number}.log").read_text().splitlines()[-1])


def cluster_of_the_demo(machines):
    variables, commands = code_blocks(machines.page("demo.md"), "Set up a cluster")[:2]
    machines.start_machines([variables + command for command in commands.split("\n\n")])
    machines.check_cluster([f"http://10.240.0.{17 + number}:2379" for number in range(3)])


def local_cluster_of_the_procfile(machines):
    procfile = (packages.etcd_source(machines.cache, "3.5") / "Procfile").read_text()
    for command in re.findall(r"(?m)^etcd\d: bin/(.*)", procfile):
        machines.shell(command)
    machines.check_cluster([f"http://127.0.0.1:{port}" for port in (2379, 22379, 32379)])


def all_variables_with_their_documented_defaults(machines):
    page = machines.page("op-guide/configuration.md").read_text()
    defaults = re.findall(r'\+ default: "?([^"\s]*).*\n\+ env variable: (ETCD_\w+)', page)
    variables = {name: machines.localize(value) for value, name in defaults}
    assert len(variables) > 60, variables
    # The guide means the member's name here. A path with an unexpanded variable is refused.
    variables["ETCD_DATA_DIR"] = variables["ETCD_DATA_DIR"].replace("${name}", "default")
    machines.shell("etcd", variables)
    machines.check_cluster(["http://localhost:2379"])


def compare_flags(server, etcd):
    """Checks that `server` knows each flag in the help of `etcd`, and when it needs a value."""

    def accepts(program, flag):
        return subprocess.run([program, "--version", flag], capture_output=True,
                              check=False).returncode == 0

    text = subprocess.run([etcd, "--help"], text=True, capture_output=True, check=False)
    flags = dict(re.findall(r"(?m)^\s+(--[\w-]+) *(?:'([^'\n]*)')?", text.stdout + text.stderr))
    assert len(flags) > 60, flags
    compared, different = 0, []
    for flag, default in flags.items():
        # The help also has flags and defaults that etcd does not accept.
        forms = [form for form in (flag, f"{flag}={default}") if accepts(etcd, form)]
        compared += len(forms)
        different += [form for form in forms if not accepts(server, form)]
        if forms and flag not in forms and accepts(server, flag):
            different.append(flag)
    expect(different, [])
    assert compared > len(flags), compared


def all_flags_in_the_help_of_etcd(machines):
    for etcd in packages.etcd_3_4(machines.cache), packages.etcd_3_5(machines.cache, "etcd"):
        compare_flags(machines.server, etcd)


def all_keys_of_the_yaml_file(machines):
    keys, security = set(), set()
    for version, folder in ("3.4", "."), ("3.5", "server"):
        source = packages.etcd_source(machines.cache, version) / folder
        text = "".join((source / part / "config.go").read_text() for part in ("embed", "etcdmain"))
        before, section, after = re.split(r"(?s)type securityConfig struct \{(.*?)\}", text)
        keys |= set(re.findall(r'json:"(\w[\w-]*)', before + after))
        security |= set(re.findall(r'json:"(\w[\w-]*)', section))
    assert len(keys) > 80 and len(security) > 6, (keys, security)
    settings = dict.fromkeys(keys)
    for side, port in ("client", 2379), ("peer", 2380):
        settings[f"{side}-transport-security"] = dict.fromkeys(security)
        settings[f"listen-{side}-urls"] = machines.localize(f"http://localhost:{port}")
    # JSON is YAML too.
    (machines.folder / "all.yml").write_text(json.dumps(settings))
    machines.shell("etcd --config-file ../all.yml")
    machines.check_cluster(["http://localhost:2379"])
    expect(re.findall("unknown keys.*", (machines.folder / "machine-0.log").read_text()), [])


STEPS = [
    static_cluster_and_a_new_member,
    cluster_with_certificates,
    cluster_with_automatic_certificates,
    wrong_lists_of_members_are_refused,
    cluster_of_the_demo,
    local_cluster_of_the_procfile,
    all_variables_with_their_documented_defaults,
    all_flags_in_the_help_of_etcd,
    all_keys_of_the_yaml_file,
]


def main():
    arguments = argument_parser(__doc__).parse_args()
    for step in STEPS:
        with Machines(arguments.server, arguments.cache) as machines:
            run_steps([step], machines)


if __name__ == "__main__":
    main()
