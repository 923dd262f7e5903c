"""The counters of a batched method."""

from rpcnet._core.calls.batch_meter import BatchMeter


def test_sizes_and_waits_are_counted_in_the_bucket_of_their_upper_bound():
    meter = BatchMeter()
    for waits in ([0.0], [0.0005, 0.001], [60.0] * 3, [0.0] * 1025):
        meter.record(waits)
    counted = meter.statistics(waiting=7)
    assert counted.sizes == (1, 1, 1, *[0] * 8, 1)
    assert counted.waits == (1027, 1, *[0] * 13, 3)
    assert (counted.batches, counted.calls, counted.wait_seconds, counted.waiting) == (4, 1031, 180.0015, 7)
