"""Suites as earlier releases have planned them."""

import dataclasses

from teleport_bench.suite.suite import plan_again


def with_rules(suite, **rules):
    """Plan a suite again with some fields of `Rules` as an earlier release had them."""
    return plan_again(suite, rules=dataclasses.replace(suite.plan.rules, **rules))
