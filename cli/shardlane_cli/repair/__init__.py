"""The commands that export, correct and delete the parked records of many keys."""
