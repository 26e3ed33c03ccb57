import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.connector.kafka.source.enumerator.initializer.OffsetsInitializer;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/** Flink: prints the values of a topic. The job ends only when it has reached the topic's end. */
public class ReadTable {
    public static void main(String[] arguments) throws Exception {
        var settings = new Configuration();
        for (var key : new String[] {"rest.bind-address", "jobmanager.bind-host", "taskmanager.bind-host"}) {
            settings.setString(key, "127.0.0.1");
        }
        var job = StreamExecutionEnvironment.createLocalEnvironment(1, settings);
        var table = KafkaSource.<String>builder()
            .setBootstrapServers(arguments[0]).setTopics(arguments[1])
            .setStartingOffsets(OffsetsInitializer.earliest()).setBounded(OffsetsInitializer.latest())
            .setValueOnlyDeserializer(new SimpleStringSchema()).build();
        job.fromSource(table, WatermarkStrategy.noWatermarks(), "table").print();
        job.execute();
    }
}
