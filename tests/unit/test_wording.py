"""Every reason has a sentence, and neither tapes nor the wire depend on the core's own objects."""

import re
import string
from dataclasses import replace

from geo_diloco.common.wording import BRIEF_WORDING, WORDING, text_of, with_text
from geo_diloco.protocol.effects import Note, Send
from geo_diloco.protocol.messages import Goodbye, LeftOut
from geo_diloco.protocol.reasons import Code, Why, all_of, code_of
from geo_diloco.tape import effects_hash
from tests.support.protocol.chains import ANN, BEN, ChainBuilder

CODES = {code.name: code for code in vars(Why).values() if isinstance(code, Code)}


def fields_of(template):
    return {name for _, name, _, _ in string.Formatter().parse(template) if name}


def test_each_code_has_a_template_that_shows_its_fields():
    assert WORDING.templates.keys() == CODES.keys()
    for name, template in WORDING.templates.items():
        assert fields_of(template) == set(CODES[name].field_names) - {"cause"}, name


def test_each_code_is_used(repository):
    source = "".join(each.read_text() for each in (repository / "geo_diloco/protocol").rglob("*.py"))
    assert not [name for name in CODES if f"Why.{name.upper()}" not in source]


def test_nested_reasons_durations_and_lists_become_one_sentence():
    nested = Why.SERVICE_ENDED(Why.LEASE_LOST(6_250))
    assert text_of(nested) == "this peer is no longer the syncer: no lease for 6.2 s"
    assert text_of(Why.ADDING_ELECTORS((ANN, BEN))) == f"adding {ANN[:8]}, {BEN[:8]} for failover"
    assert text_of(all_of("", Why.MERGING(), "from a peer")) == "merging; from a peer"
    assert (all_of("", ""), all_of("", Why.MERGING())) == ("", Why.MERGING())


def test_a_peers_text_stays_text():
    hostile = "{reason.__class__} {0} %s"
    assert text_of(Why.WORK_DROPPED(1, hostile)).endswith(hostile)
    assert code_of("training") == "" and not Why.TRAINING.matches("training")


def test_with_text_reaches_reasons_at_any_depth():
    commit = replace(ChainBuilder.opened().commit_entry(0), close_reason=Why.HANDED_IN())
    commit = replace(commit, left_out=(LeftOut(peer=ANN, reason=Why.NOT_ENCODED()),))
    left_out = (LeftOut(peer=ANN, reason=text_of(Why.NOT_ENCODED())),)
    assert with_text(commit) == replace(commit, close_reason=text_of(Why.HANDED_IN()), left_out=left_out)


def test_rewording_changes_no_effect_hash(monkeypatch):
    def effects(term):
        return [Note("chain", Why.TERM_OPENED(term)), Send(ANN, "", 1, Goodbye(reason=Why.LEAVING()))]

    before = effects_hash(effects(2))
    monkeypatch.setattr(WORDING, "templates", dict.fromkeys(CODES, "other words"))
    assert effects_hash(effects(2)) == before != effects_hash(effects(3))


def test_no_brief_sentence_speaks_of_quorum_grace_or_terms():
    for name, template in BRIEF_WORDING.templates.items():
        assert not re.search(r"\b(quorum|grace|terms?)\b", template), name
        assert fields_of(template) <= set(CODES[name].field_names), name


def test_no_advice_adds_a_standby_with_just_any_invite(repository):
    for path in (repository / "geo_diloco").rglob("*.py"):
        assert not re.search(r"join INVITE (--no-train )?(--(relay|announce|host)|\{)", path.read_text()), path
