from random import Random

from shardlane.parking.sorted_map import SortedMap


def test_a_sorted_map_agrees_with_a_sorted_dict_across_chunks():
    random, ours, expected = Random(1), SortedMap(), {}
    for step in range(24_000):
        key = f"{random.randrange(4_000):04}"
        if random.random() < (0.9 if step < 8_000 else 0.01):
            ours[key] = expected[key] = step
        else:
            assert ours.pop(key, None) == expected.pop(key, None)
        if step % 1_000 == 0:
            assert list(ours.items()) == sorted(expected.items())
            assert list(reversed(ours)) == sorted(expected, reverse=True)
            assert list(ours.keys_after(key)) == sorted(each for each in expected if each > key)
    ours.clear()
    assert list(ours.keys_after("")) == []
