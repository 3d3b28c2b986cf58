"""A group's members find its run at the relay, and each of them goes by one id."""

import asyncio
import json
import math
import socket

import pytest

from geo_diloco.errors import RefusedError
from geo_diloco.node.search import listed_over_http
from geo_diloco.runtime.net.client import TransferRefused, fetch_contacts, fetch_manifest, fetch_status, make_session
from tests.journeys import checks, command
from tests.journeys.group import FinetuneRun
from tests.support import switched_relay
from tests.support.ports import free_port
from tests.support.small_group import FIRST, base_of, with_machines

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.paced]


class GroupWithDht(FinetuneRun):
    """The processes in `with_dht` keep hivemind."""

    with_dht = ()
    relay_flags = ()

    def relay_command(self):
        return *super().relay_command(), *self.relay_flags

    def variables_of(self, name):
        return super().variables_of(name) | ({command.DHT_VARIABLE: "1"} if name in self.with_dht else {})

    def begin(self, name, *arguments, **options):
        if name == "relay":
            options["module"] = switched_relay
        super().begin(name, *arguments, **options)

    def tell(self, member, order):
        self.begin(order, order, variables={"XDG_STATE_HOME": str(self.state_of(member).parent)})
        self.expect_end(order)

    def restart_at_new_port(self, member):
        self.stop_member(member)
        self.start_member(member, "--announce", "127.0.0.1", "--host", "127.0.0.1", "--port", free_port())
        self.wait_waiting([member])


async def refuses_strangers(run, relay):
    """Return whether the relay lists a server. None that it lists may answer without an invite."""
    urls = await listed_over_http(run, [relay])
    async with make_session() as session:
        for url in urls:
            for request in (lambda *place: fetch_manifest(*place, run), fetch_status, fetch_contacts):
                with pytest.raises((RefusedError, TransferRefused)):
                    await request(session, url)
    return bool(urls)


@pytest.mark.parametrize("lacking_hivemind", ["nobody", "member", "everybody"])
def test_a_member_finds_a_syncer_whose_address_only_the_directory_has(tmp_path, lacking_hivemind):
    """While the member is off, the owner leaves and the syncer moves to a port that nobody could have told it."""
    no_reading = tmp_path / switched_relay.NO_READING
    with GroupWithDht(tmp_path, with_machines(3), base_of(FIRST)) as run:
        trusted, member = run.member_names
        run.with_dht = {"nobody": run.learners, "member": [run.owner, trusted], "everybody": []}[lacking_hivemind]
        (tmp_path / (switched_relay.NO_PUBLISHING if run.with_dht else switched_relay.NO_HIVEMIND)).touch()
        run.gather()
        addresses = run.wait_printed("relay")
        assert ("maddrs" in addresses) == bool(run.with_dht)
        run.restart_at_new_port(trusted)
        run.trust(trusted)
        run.tell(member, "pause")  # it hears of the run, but joins no peer of it
        run.finetune("model", "--detach")
        run.expect_end(run.owner)
        run.wait_ready([trusted])
        run.stop_member(member)
        run.restart_at_new_port(trusted)
        status = run.wait_syncer(is_owner=False)
        run.wait(lambda: asyncio.run(refuses_strangers(status["run"], addresses["urls"][0])), "the syncer's record")

        no_reading.touch()
        run.start_member(member, "--log-level", "info")
        run.wait_waiting([member])
        run.tell(member, "pause")
        assert "goes on without" not in run.log(member)
        no_reading.unlink()  # the member's own process has no DHT, unlike its learner
        run.wait_said(member, "the run goes on without its owner's machine")
        if member in run.with_dht:
            no_reading.touch()
        run.tell(member, "resume")
        run.wait_ready([member])

        (log,) = (each / "log.jsonl" for each in run.run_folders(member))
        texts = [json.loads(line).get("text", "") for line in log.read_text().splitlines()]
        assert any(each.startswith("found run") and each.endswith(status["served_by"]["address"]) for each in texts)
        assert not any("joining through" in each for each in texts), "no contact has led there"
        assert any("DHT addresses" in each for each in texts) == (member in run.with_dht)
        run.allow(math.inf)
        run.expect_end(member)
        checks.no_traceback(run)


def test_a_group_is_listed_and_trains_quietly_although_the_relays_dht_port_is_silent(tmp_path):
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        GroupWithDht(tmp_path, with_machines(2), base_of(FIRST)) as run,
    ):
        run.relay_flags = "--announce", f"127.0.0.1:{silent.getsockname()[1]}"
        run.with_dht = run.learners
        run.gather()
        run.finetune("model", "--epochs", 0.5)
        run.wait_ready(run.learners)
        (url,) = run.wait_printed("relay")["urls"]
        run.wait(lambda: asyncio.run(listed_over_http(run.status_now()["run"], [url])), "the founder's record")
        run.finish()
        assert checks.Export(tmp_path / "model").facts["final"]
        assert not [name for name in run.learners if "DHT" in run.log(name) or "bootstrap" in run.log(name)]


def test_a_trusted_site_has_one_id_which_the_owners_commands_take(tmp_path):
    with FinetuneRun(tmp_path, with_machines(2), base_of(FIRST)) as run:
        (site,) = run.member_names
        run.gather()
        run.trust(site)
        run.finetune("model")
        run.wait_ready(run.learners)
        run.wait_said(run.owner, "--detach hands it over")
        listed = run.members()[site]
        short_id = listed["id"][:8]
        status = run.ask("status", run.folder)
        (standby,) = (each["peer"] for each in status["election"]["standbys"] if each["peer"] != status["peer"])
        keys = {standby, *(each["peer"] for each in status["learners"])}
        assert len(keys) == 3 and {status["machines"][each][:8] for each in keys} == {short_id, status["peer"][:8]}

        shown = run.command("status", run.folder, "--verbose") + run.command("group", "members")
        words = shown.replace("(", " ").replace(")", " ").replace(",", " ").split()
        assert f"{short_id}  {site} (cpu)" in shown and f"{site} ({short_id})" in shown
        assert not {each[:8] for each in keys}.intersection(words)

        assert f"handed over: {site} serves" in run.command("handover", run.folder, "--to", short_id)
        revoked = run.ask("revoke", run.folder, site)
        assert set(revoked["peers"]) == set(listed["peers"]) and standby in revoked["peers"]
        assert f"pardoned peer {short_id}\n" in run.command("pardon", run.folder, short_id)
        assert not run.ask("access", run.folder)["revoked_peers"]
