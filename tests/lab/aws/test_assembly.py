from concurrent.futures import ThreadPoolExecutor

from shardlane_lab.aws.assembly import synthesize

APP = """
import os, time
building = os.environ["CDK_OUTDIR"] + "/asset-building"
os.makedirs(building)
time.sleep(0.3)  # the time that bundling takes
os.rmdir(building)
"""


def test_two_commands_can_synthesize_into_one_folder(tmp_path):
    (tmp_path / "cdk.json").write_text('{"app": "python3 app.py"}')
    (tmp_path / "app.py").write_text(APP)
    folders = [tmp_path / "out"] * 2
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(synthesize, [tmp_path] * 2, folders)) == folders
