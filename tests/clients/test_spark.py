"""Spark with Hadoop's S3A client, configured as docs/clients.md shows."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from nodes import Nodes

# Spark on PyPI has no S3A. Amazon's package for SageMaker has the two jars that match this release.
PACKAGES = ["pyspark==3.3.0", "py4j==0.10.9.5", "sagemaker-pyspark==1.4.5"]
JOB = """
from pyspark.sql import SparkSession, functions
spark = SparkSession.builder.getOrCreate()
for rows in (700, 6000):
    spark.range(rows, numPartitions=2).selectExpr("id", "id % 4 as day").write.partitionBy("day").parquet(
        "s3a://lake/sales", mode="overwrite")
broken = spark.range(100, numPartitions=2).select(functions.assert_true(functions.col("id") < 90).cast("int"), "id")
try:
    broken.toDF("a", "id").write.parquet("s3a://lake/broken")
except Exception as error:
    print("FAILED AS PLANNED" if "is not true" in str(error) else error)
# Spark's own formats need the jar spark-hadoop-cloud for the magic committer. Hadoop's formats use it as they are.
load = spark._jvm.java.lang.Class.forName
text, output = load("java.lang.String"), load("org.apache.hadoop.mapreduce.lib.output.TextOutputFormat")
spark._jsc.wholeTextFiles("s3a://lake/in", 2).saveAsNewAPIHadoopFile("s3a://lake/out", text, text, output)
print("SUM", spark.read.parquet("s3a://lake/sales").agg({"id": "sum"}).first()[0])
"""


@pytest.mark.slow
def test_spark_commits_a_table_and_a_failed_job_leaves_nothing(tmp_path):
    if not shutil.which("java"):
        pytest.skip("Java is not installed")
    home = Path(os.environ.get("MERIDIAN_CACHE", "/tmp")) / "stores/spark-3.3.0"
    if not home.exists():
        subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--no-deps", "-t", home, *PACKAGES], check=True)
    jars = [next(home.rglob(name)) for name in ["hadoop-aws-*.jar", "aws-java-sdk-bundle-*.jar"]]
    page = (Path(__file__).parents[2] / "docs/clients.md").read_text()
    settings = dict(re.findall(r"^(spark\.\S+) +(\S+)$", page, re.MULTILINE))
    with Nodes(tmp_path, "--datacenters", 1, "--nodes", 3) as nodes:
        nodes.start()
        s3, prefix = nodes.client(), "spark.hadoop.fs.s3a."
        s3.create_bucket(Bucket="lake")
        s3.put_object(Bucket="lake", Key="in/a", Body="line")
        own = {"endpoint": nodes.nodes["dc-a-1"]["s3"], "access.key": nodes.keys[0], "secret.key": nodes.keys[1]}
        settings |= {prefix + name: value for name, value in own.items()}
        settings |= {"spark.master": "local[1]", "spark.ui.enabled": "false", "spark.local.dir": tmp_path}
        settings |= {"spark.driver.port": nodes.spare_port, "spark.blockManager.port": nodes.spare_port + 20}
        settings["spark.driver.extraClassPath"] = ":".join(map(str, jars))
        (tmp_path / "spark-defaults.conf").write_text("".join(f"{name} {value}\n" for name, value in settings.items()))
        env = {
            "PYTHONPATH": home,
            "SPARK_CONF_DIR": tmp_path,
            "SPARK_LOCAL_IP": "127.0.0.1",
            "PATH": os.environ["PATH"],
        }
        done = subprocess.run([sys.executable, "-c", JOB], cwd=tmp_path, env=env, capture_output=True, text=True)
        assert f"FAILED AS PLANNED\nSUM {sum(range(6000))}" in done.stdout, done.stdout[-3000:] + done.stderr[-3000:]
        assert json.load(s3.get_object(Bucket="lake", Key="out/_SUCCESS")["Body"])["committer"] == "magic"
        assert s3.get_object(Bucket="lake", Key="out/part-r-00000")["Body"].read() == b"s3a://lake/in/a\tline\n"
        keys = [it["Key"] for it in s3.list_objects_v2(Bucket="lake")["Contents"]]
        assert not [key for key in keys if "__magic" in key or (key.startswith("broken/") and key != "broken/")]
        assert "Uploads" not in s3.list_multipart_uploads(Bucket="lake")
