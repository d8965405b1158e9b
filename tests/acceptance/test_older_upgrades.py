"""The page about rolling upgrades, under load, for the releases before the newest one."""

from __future__ import annotations

from tests.functional import test_rolling_upgrades
from tests.support.released.programs import FIFTH_RELEASE, FIRST_RELEASE, FOURTH_RELEASE, SECOND_RELEASE, THIRD_RELEASE


class FirstReleaseTests(test_rolling_upgrades.RollingTests):
    release = FIRST_RELEASE


class SecondReleaseTests(test_rolling_upgrades.RollingTests):
    release = SECOND_RELEASE


class ThirdReleaseTests(test_rolling_upgrades.RollingTests):
    release = THIRD_RELEASE


class FourthReleaseTests(test_rolling_upgrades.RollingTests):
    release = FOURTH_RELEASE


class FifthReleaseTests(test_rolling_upgrades.RollingTests):
    release = FIFTH_RELEASE
