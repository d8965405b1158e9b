"""The measures that shorten the start of a process change nothing else."""

import dataclasses
import gc
import inspect
from dataclasses import FrozenInstanceError, dataclass, field, replace
from types import FunctionType

from twisted.trial.unittest import SynchronousTestCase

from raftkv.quick_imports import lazy_dataclass_methods, quick_imports


def define(**options):
    @dataclass(frozen=True, **options)
    class Member:
        """With a docstring, since ``dataclass`` would make one from the signature."""

        name: str
        ports: tuple = field(default_factory=tuple)
        secret: str = field(default="", repr=False, compare=False)

    return Member


class LazyMethodTests(SynchronousTestCase):
    def define(self, **options):
        with lazy_dataclass_methods():
            return define(**options)

    def test_same_behaviour(self) -> None:
        """The first and the later calls of each method behave like those of an ordinary dataclass."""
        for options in ({}, {"slots": True, "kw_only": True}):
            lazy, ordinary = self.define(**options), define(**options)
            for _ in range(2):
                member = lazy(name="a", secret="s")
                self.assertEqual(repr(member), repr(ordinary(name="a")))
                self.assertEqual(hash(member), hash(ordinary(name="a")))
                self.assertEqual(member, lazy(name="a"))
                self.assertNotEqual(member, replace(member, ports=(1,)))
                self.assertRaises(FrozenInstanceError, setattr, member, "name", "b")
                self.assertRaises(FrozenInstanceError, delattr, member, "name")
                self.assertIn("Member.__init__() missing", str(self.assertRaises(TypeError, lazy)))
            self.assertEqual(inspect.signature(self.define(**options)), inspect.signature(ordinary))

    def test_replaced_in_its_own_class(self) -> None:
        """After its first use, even by a subclass, a method is a plain function of the class that defined it."""
        base = self.define()

        class Learner(base):
            def __init__(self) -> None:
                super().__init__("learner")

        self.assertEqual([Learner().name, Learner().name], ["learner"] * 2)
        self.assertIsInstance(vars(base)["__init__"], FunctionType)


class QuickImportsTests(SynchronousTestCase):
    def test_restored(self) -> None:
        """The collector pauses and freezes; it and ``dataclasses`` are as before even after a failed import."""
        frozen, before = [], dict(vars(dataclasses))
        self.patch(gc, "freeze", lambda: frozen.append(gc.isenabled()))
        with self.assertRaises(ImportError), quick_imports(), quick_imports():
            raise ImportError
        self.assertEqual((frozen, gc.isenabled()), ([False, False], True))
        self.assertEqual(vars(dataclasses), before)
