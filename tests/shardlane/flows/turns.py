"""Interleaves threads reproducibly.

An actor is a thread that runs only during its turn. A seeded generator chooses the next actor.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from random import Random

PATIENCE_S = 60.0
"""The timeout for one turn. Only a test that hangs reaches it."""


def _held_lock() -> threading.Lock:
    """Return a lock that one thread releases to wake another. A semaphore is much slower."""
    lock = threading.Lock()
    lock.acquire()
    return lock


class Killed(BaseException):
    """Ends an actor that has been killed. ``except Exception`` does not catch it."""


class Actor:
    """A thread that takes turns. ``alive`` is true until its function has ended."""

    def __init__(self, turns: Turns, name: str, act: Callable[[], None]) -> None:
        self.name = name
        self.alive = True
        self.failure: BaseException | None = None
        self._turns = turns
        self._act = act
        self._killed = False
        self._turn = _held_lock()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def kill(self) -> None:
        """Make the actor end at the start of its next turn."""
        self._killed = True

    def take_turn(self) -> None:
        self._turn.release()
        if not self._turns.over.acquire(timeout=PATIENCE_S):
            raise RuntimeError(f"{self.name} does not give its turn back")

    def end_turn(self) -> None:
        self._turns.over.release()
        self._turn.acquire()
        if self._killed:
            raise Killed(self.name)

    def _run(self) -> None:
        self._turn.acquire()
        self._turns.here.actor = self
        try:
            if not self._killed:
                self._act()
        except Killed:
            pass
        except BaseException as failure:  # ``Turns.step`` raises it again.
            self.failure = failure
        finally:
            self.alive = False
            self._turns.over.release()


class Turns:
    """Tracks the actors that are alive, and chooses which one runs next."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.actors: list[Actor] = []
        self.over = _held_lock()
        self.here = threading.local()

    def spawn(self, name: str, act: Callable[[], None]) -> Actor:
        actor = Actor(self, name, act)
        self.actors.append(actor)
        return actor

    def pause(self) -> None:
        """End the calling actor's turn, so that other actors can run."""
        actor: Actor = self.here.actor
        actor.end_turn()

    def step(self) -> bool:
        """Run one turn of a random actor. Return False if no actor is alive."""
        self.actors = [actor for actor in self.actors if actor.alive]
        if not self.actors:
            return False
        actor = self.random.choice(self.actors)
        actor.take_turn()
        if actor.failure is not None:
            raise actor.failure
        return True

    def end(self) -> None:
        """Kill the remaining actors, so that no thread outlives the test."""
        for actor in self.actors:
            actor.kill()
        while self.step():
            pass
